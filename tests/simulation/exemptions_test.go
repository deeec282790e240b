package simulation

import (
	"fmt"
	"testing"
)

// An exemption is a case in which a rule doesn't apply. A guarantee's basic limits, such as an
// external writer's effect on mutual exclusion, are part of the rule instead.
//
// TestSimulation counts how often each exemption prevented a violation. Add one only after tracing
// a history that shows the rule was wrong, and delete it when neither a seed nor a test needs it.
type exemption struct {
	name   string
	basis  basis
	reason string
}

// A basis says why an exemption doesn't hide a bug.
type basis string

// modelFact means that no guarantee is violated. The model can't see enough, or the rule doesn't
// allow for something that the simulation itself causes.
const modelFact basis = "a fact about the model"

// documentedIn is the basis of an exemption for a limit that the given page or doc comment states.
func documentedIn(place string) basis { return basis("documented in " + place) }

var exemptions []*exemption

func newExemption(name string, b basis, reason string) *exemption {
	e := &exemption{name: name, basis: b, reason: reason}
	exemptions = append(exemptions, e)
	return e
}

// Exemptions from the order of the queue.
var (
	rewrittenKey = newExemption("rewritten key", modelFact,
		"a client rewrites a key that it has acquired but given to no caller")
	rejectedRelease = newExemption("rejected release", documentedIn("the package doc, under Waiting"),
		"a client rewrites a key that it couldn't release, because the password changed during its login")
	abandonedEntry = newExemption("abandoned entry", modelFact,
		"a client that releases a slot skips its own entry, because its waiters have given up")
	sharedCommit = newExemption("shared commit", modelFact,
		"the janitor deletes the client's leftover entry in the same group commit that detaches the lock; see TestCheckMove_Janitor")
	restoredQueue = newExemption("restored queue", documentedIn("docs/operations.md"),
		"a request that picked the first waiter before a restore can arrive after it, when earlier waiters are back")
	unknownEntry = newExemption("unknown entry", documentedIn("Semaphore"),
		"a client takes its own entry for a leftover if it never got the response; see TestSemaphore_ReleaseSkipsOwnUnacknowledgedEntry")
)

// Exemptions from the rules for losses and releases.
var (
	closedReader = newExemption("closed reader", documentedIn("RWLock"),
		"a reader that Close ends leaves the key to Close; see TestRWLock_CloseEndsLastReader")
	restoredOwnKey = newExemption("restored own key", modelFact,
		"the backup has a key with the holder's token and lease, so the lock is still held")
	unseenElection = newExemption("unseen election", documentedIn("docs/limits.md"),
		"a deposed etcd leader acknowledges keepalives to no effect, and no client can tell while its successor is frozen")
	resentRelease = newExemption("resent release", documentedIn("Report.Unlock"),
		"a release that may have been resent can't tell an external write from the effect of its other copy")
	unnoticedReader = newExemption("unnoticed by a reader", documentedIn("RWLock"),
		"only the last reader releases the key, and the others may take a third of the TTL to notice that it is gone")
)

// Exemptions from the time limits for free, idle and abandoned locks.
var (
	heldByDoAll = newExemption("held by DoAll", modelFact,
		"DoAll holds locks, and loses them, without the model knowing")
	smallerWaiter = newExemption("waiter in the way", documentedIn("Client.DoAll and Semaphore"),
		"a DoAll call or a waiter with a lower slot count has only just stopped blocking the lock")
	unnoticedLoss = newExemption("unnoticed loss", documentedIn("the package doc, under Limitations"),
		"a client's goroutines wait for its holder, who hasn't noticed an external write yet")
	slotsInTurn = newExemption("slots in turn", modelFact,
		"waiters acquire free slots one at a time")
	deafJanitor = newExemption("deaf janitor", documentedIn("the package doc, under Timeouts"),
		"only the janitor finds the leftover of a try-lock, and it backs off after lost responses")
	restoredWaiter = newExemption("restored waiter", documentedIn("docs/operations.md"),
		"a client that hasn't noticed a restore keeps the lease of a waiter in the backup alive, and only its next sweep finds the key")
	lateAfterClose = newExemption("late after Close", documentedIn("the package doc, under Timeouts"),
		"requests that are stuck on a frozen member can grant the revoked lease again, and put a key under it")
)

// Exemptions from the rules for errors and rejections.
var (
	overloaded = newExemption("overloaded", modelFact,
		"etcd may reject every attempt of a call as overloaded")
	laggingMember = newExemption("lagging member", documentedIn("docs/limits.md"),
		"an acquisition with a short deadline can time out before the client switches members")
	beforeFirstProbe = newExemption("before the first probe", documentedIn("docs/limits.md"),
		"a call can time out before the client can know of a bad member: a request is overdue after four round trips or 25 ms, and the probe takes another")
	deadlineInElection = newExemption("deadline in an election", documentedIn("ErrNoAnswer"),
		"a wait in a quiet seed reaches its own deadline while an election holds up its request")
	lateCallback = newExemption("late callback", documentedIn("Client.Close"),
		"a callback that returns just within the time limit of Close leaves too little time for the release")
	delayedResponse = newExemption("delayed response", modelFact,
		"a delayed goroutine may not have seen etcd's response when its context is done")
	delayedNotice = newExemption("delayed notice", modelFact,
		"the goroutine that tells a holder of an expired lease may be delayed twice, by up to 5 ms")
	keyTakenAway = newExemption("key taken away", documentedIn("ErrLost"),
		"an external writer removed the key during the call, or just after a handoff before it")
	deletedDoor = newExemption("deleted door", documentedIn("RWLock.TryLock"),
		"a writer that is checking for readers blocks its client's other writers, even if an external writer has removed its key")
	shortWait = newExemption("short wait", documentedIn("ErrNoAnswer"),
		"a wait of up to eight round trips may end before the call has found the lock held")
	callersInTurn = newExemption("callers in turn", documentedIn("Semaphore.LockWait"),
		"a client's callers of a semaphore take turns even if slots are free")
	rewrittenCaller = newExemption("rewritten caller", documentedIn("RWLock.TryLock"),
		"a reader or writer that rewrites its key after a resend is both earlier and later than its rival; see TestRWLock_LostResponseRejectsBoth")
	chainOfRejection = newExemption("chain of rejections", documentedIn("RWLock.TryLock"),
		"a rejected call's key rejects the next call; see TestRWLock_RefusalsOutlastTheHolder")
)

// The exemption in [TestResizes], which counts it instead of TestSimulation.
var lateMajority = &exemption{
	name:   "late majority",
	basis:  documentedIn("Client.Share"),
	reason: "a crash loop first gets its majority when an election extends the leases of its dead replicas",
}

// exempt reports whether an exemption applies, and counts it if so. Call it only once the rule is
// known to be violated, so that the count shows whether the exemption is needed. If several apply,
// the one that the rule tries first gets the count.
func (h *history) exempt(e *exemption, applies bool) bool {
	if !applies {
		return false
	}

	if h.exempted == nil {
		h.exempted = map[*exemption]int{}
	}
	h.exempted[e]++
	return true
}

// A tally counts the uses of the exemptions in many runs.
type tally map[*exemption]uses

type uses struct {
	times, runs int
	first       run
}

func (all tally) add(r run, exempted map[*exemption]int) {
	for e, n := range exempted {
		u := all[e]
		if u.runs == 0 {
			u.first = r
		}
		u.times += n
		u.runs++
		all[e] = u
	}
}

func (all tally) log(t *testing.T, listed ...*exemption) {
	for _, e := range listed {
		var where string
		if u := all[e]; u.runs > 0 {
			where = fmt.Sprintf(" in %d runs, first in seed %d", u.runs, u.first.seed)
		}
		t.Logf("%7d uses of the exemption %q%s: %s (%s)", all[e].times, e.name, where, e.reason, e.basis)
	}
}
