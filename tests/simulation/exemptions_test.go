package simulation

import (
	"fmt"
	"testing"
)

// An exemption is a case in which a rule doesn't apply. A guarantee's documented limits, such as an
// external writer's effect on mutual exclusion, are part of the rule instead.
//
// TestSimulation counts how often each exemption prevented a violation. Add one only after tracing
// a history that shows the rule was wrong, and delete it when no seed needs it.
type exemption struct{ name, reason string }

var exemptions []*exemption

func newExemption(name, reason string) *exemption {
	exemptions = append(exemptions, &exemption{name, reason})
	return exemptions[len(exemptions)-1]
}

// Exemptions from the order of the queue.
var (
	rewrittenKey   = newExemption("rewritten key", "a client rewrites a key that it has acquired but given to no caller")
	restoredQueue  = newExemption("restored queue", "a restore brings back an outdated queue")
	authEnabled    = newExemption("authentication enabled", "etcd rejects a release that has no auth token yet, which leaves the key with its client")
	abandonedEntry = newExemption("abandoned entry", "a client that releases a slot skips its own entry, because its waiters have given up")
	sharedCommit   = newExemption("shared commit", "the janitor deletes the client's leftover entry in the same group commit that detaches the lock")
	unknownEntry   = newExemption("unknown entry", "a client takes its own entry for a leftover if it never got the response; see TestSemaphore_ReleaseSkipsOwnUnacknowledgedEntry")
)

// Exemptions from the warning of a loss.
var (
	reusedRevision  = newExemption("reused revision", "after a restore, a late request can match a revision by chance, and rewrite its client's key")
	deposedLeader   = newExemption("deposed leader", "a deposed etcd leader's responses to keepalives extend no lease")
	delayedWarning  = newExemption("delayed warning", "injected delays cost the holder up to 20 ms of its warning")
	restoredOwnKey  = newExemption("restored own key", "a holder can't tell an older key of its client, which a restore brought back, from its own")
	movingWatches   = newExemption("moving watches", "watches miss the changes while they move to another stream, so the holder finds out from its periodic read")
	resentRelease   = newExemption("resent release", "a release that may have been resent can't tell an external write from the effect of its other copy")
	releaseByName   = newExemption("release by name", "if the client notices a loss at that moment, Unlock releases another goroutine's acquisition")
	unnoticedReader = newExemption("unnoticed by a reader", "only the last reader releases the key, and the others may take a third of the TTL to notice that it is gone")
)

// Exemptions from the time limits for free, idle and abandoned locks.
var (
	heldByDoAll     = newExemption("held by DoAll", "DoAll holds locks, and loses them, without the model knowing")
	smallerWaiter   = newExemption("waiter in the way", "a DoAll call or a waiter with a lower slot count has only just stopped blocking the lock")
	unnoticedLoss   = newExemption("unnoticed loss", "a client's goroutines wait for its holder, who hasn't noticed an external write yet")
	slotsInTurn     = newExemption("slots in turn", "waiters acquire free slots one at a time")
	delayedReader   = newExemption("delayed reader", "a delayed reader starts over if the readers whose key it was about to share release it first")
	watchingWriter  = newExemption("watching writer", "a writer opens a watch stream, and reads before and after it watches a reader")
	loginsPerStream = newExemption("logins per stream", "without a shared auth token, a client whose watch is rejected logs in twice to reach another member")
	restoredLease   = newExemption("restored lease", "a client may not know of the keys that a restore brought back")
	deafJanitor     = newExemption("deaf janitor", "only the janitor finds the leftover of a try-lock, and it backs off after lost responses")
	lateAfterClose  = newExemption("late after Close", "a request that is stuck on a frozen member can create a key after Close")
)

// Exemptions from the rules for errors and rejections.
var (
	overloaded       = newExemption("overloaded", "etcd may reject every attempt of a call as overloaded")
	laggingMember    = newExemption("lagging member", "every attempt of a call may go to a lagging member")
	frozenLeader     = newExemption("frozen leader", "a call that doesn't wait may time out while the etcd leader is frozen")
	beforeFirstProbe = newExemption("before the first probe", "a call can time out before the client can know of a bad member: a request is overdue after four round trips or 25 ms, and the probe takes another")
	rotatingPassword = newExemption("rotating password", "without a shared auth token, logins with a new password can't avoid a bad member, and their resends back off")
	delayedResponse  = newExemption("delayed response", "a delayed goroutine may not have seen etcd's response when its context is done")
	keyTakenAway     = newExemption("key taken away", "an external writer removed the key during the call, or just after a handoff before it")
	hastyClient      = newExemption("hasty client", "a client that gives up before any response arrives may learn of an external write much later")
	shortWait        = newExemption("short wait", "a wait of up to eight round trips may end before the call has found the lock held")
	callersInTurn    = newExemption("callers in turn", "a client's callers of a semaphore take turns even if slots are free")
	unreturnedCall   = newExemption("unreturned call", "a call that is delayed, or is a writer still checking for readers, holds a key that an external writer has removed")
	rejectedAgain    = newExemption("rewritten rival", "a key is rewritten after an unacknowledged request, so the order of the callers is unknown")
	chainOfRejection = newExemption("chain of rejections", "a rejected call's key rejects the next call; see TestRWLock_RefusalsOutlastTheHolder")
)

// Exemptions from the rule that a release deletes the key.
var (
	closedReader    = newExemption("closed reader", "a reader that Close ends leaves the key to Close; see TestRWLock_CloseEndsLastReader")
	overtakenReader = newExemption("overtaken reader", "the last reader finishes while the return of another reader's Unlock is delayed")
	delayedJoin     = newExemption("delayed join", "a delayed reader shares its client's key although a writer has the door")
)

// unless reports whether a rule still applies, given whether an exemption does. Call it only once
// the rule is known to be violated, so that the count shows whether the exemption is needed.
func (s *simulation) unless(e *exemption, applies bool) bool {
	if applies {
		s.exempted[e]++
	}
	return !applies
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
		u.times, u.runs = u.times+n, u.runs+1
		all[e] = u
	}
}

func (all tally) log(t *testing.T) {
	for _, e := range exemptions {
		var where string
		if u := all[e]; u.runs > 0 {
			where = fmt.Sprintf(" in %d runs, first in seed %d", u.runs, u.first.seed)
		}
		t.Logf("%7d uses of the exemption %q%s: %s", all[e].times, e.name, where, e.reason)
	}
}
