package explore

import (
	"context"
	"regexp"
	"runtime"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// checkClosed checks that Close returned in time, and that the client's Stats show nothing in use.
// With injected delays, waiters may not have returned yet.
//
// If Close succeeded, the client must also have left no keys other than detached locks. That is not
// checked after a late message or a restore, either of which can make a key appear.
func (c *client) checkClosed(err error, took time.Duration) {
	if took > timeout+grace {
		c.broken("Close of client %s took %v", c.name, took)
	}
	if st := c.Stats(); !delayed && st.Waiting > 0 || st.Held+st.Queued+st.Sessions+st.Watches > 0 {
		c.broken("client %s is closed but still reports %+v", c.name, st)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for key, kv := range c.keys {
		if err == nil && c.worst < late && c.restores == 0 && c.owners[kv.Lease] == c.name && !c.mayLeaveLocked(kv.Lease) {
			c.broken("client %s is closed but left the key %s behind", c.name, key)
		}
	}
}

// checkLeases checks that a successful Close has revoked all of the client's leases. The client
// can't revoke a lease that etcd grants late or that a restore brings back, so those are left to
// expire.
func (c *client) checkLeases() {
	var resp *pb.LeaseLeasesResponse
	for _, m := range c.cluster.Members() { // one of them may be unresponsive
		if resp == nil {
			c.asOperator(m, func(ctx context.Context) { resp, _ = m.LeaseLeases(ctx, &pb.LeaseLeasesRequest{}) })
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if resp == nil || c.restores > 0 {
		return
	}
	c.leasesChecked = true
	for _, l := range resp.Leases {
		if c.owners[l.ID] == c.name && !c.lateGrants[l.ID] && !c.mayLeaveLocked(l.ID) {
			c.broken("client %s is closed but left a lease behind", c.name)
		}
	}
}

// checkLeftovers waits until the open clients have no keys left. An unused key must be gone one TTL
// after the last fault, because either its lease expires or the janitor, which lists the keys at
// least once per TTL, finds it. A hidden restore allows longer; see [history.sweepDelay].
func (h *history) checkLeftovers() {
	began := time.Now()
	deadline := func() time.Time { return h.calmSince(began).Add(max(ttl, h.sweepDelay()) + pauses) }
	h.untilDeadline("a key still exists", deadline, func() bool { return h.first() == nil && h.isEmpty() })
}

// sweepDelay returns how long a restored key may stay and block waiters. After a hidden restore
// only a sweep finds the key, and it may take two sweeps to tell that the key is the client's.
func (h *history) sweepDelay() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.hiddenRestore {
		return 2 * sweepInterval
	}
	return 0
}

// checkExpired runs the remaining events after all clients are closed. With no more keepalives,
// every lease must expire within one TTL of the last fault.
func (h *history) checkExpired() {
	began := time.Now()
	expired := func() bool {
		_, leases := h.cluster.Size()
		return leases == 0 && h.isEmpty()
	}
	h.untilDeadline("the clients are closed, but a key, lease or event remains", func() time.Time {
		if expired() { // the operator may still have something to do
			return began.Add(longest)
		}
		return h.calmSince(began).Add(ttl + pauses)
	}, func() bool { return len(h.events) == 0 && expired() })
}

// calmSince returns t or the end of the last fault, whichever is later.
func (h *history) calmSince(t time.Time) time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.calm.After(t) {
		return h.calm
	}
	return t
}

// libraryFunc matches the functions that only a client's goroutines run.
var libraryFunc = regexp.MustCompile(`locker/internal/(etcd|holds|protocol|queue)[./]`)

// inLibrary caches, for each program counter, whether its function matches libraryFunc.
var inLibrary = map[uintptr]bool{}

// checkGoroutines checks that the closed clients have leaked no goroutines, while their etcd
// connections are still open. It can inspect the whole process because histories run one at a time.
func (h *history) checkGoroutines() {
	running := make([]runtime.StackRecord, 1000)
	n, _ := runtime.GoroutineProfile(running)
	for i := range running[:n] {
		for _, address := range running[i].Stack() {
			is, known := inLibrary[address]
			if !known {
				is = libraryFunc.MatchString(runtime.FuncForPC(address).Name())
				inLibrary[address] = is
			}
			if is {
				h.broken("a goroutine is still running after all clients were closed:\n%s", stacks())
				return
			}
		}
	}
}

// stacks returns the stack traces of all goroutines in the history's synctest bubble.
func stacks() (all string) {
	text := make([]byte, 1<<20)
	text = text[:runtime.Stack(text, true)]
	for stack := range strings.SplitSeq(string(text), "\n\n") {
		if strings.Contains(stack, "synctest bubble") {
			all += stack + "\n\n"
		}
	}
	return all
}
