package faults

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

const (
	late  = 500 * time.Millisecond // how long after its deadline a call may return
	woken = 3 * time.Second        // how long a client may wait for a free lock
)

// A change is a put or deletion of a lock's key in etcd.
type change struct {
	token int64
	value string // "" if the key was deleted
}

// A history combines what the clients recorded with what happened in etcd.
type history struct {
	records []record
	changes map[string][]change // by lock name, in revision order
	faults  []fault
	broken  []string // the violated guarantees
}

// check verifies the campaign's history, and fails the test for each violated guarantee.
func (c *campaign) check() {
	h := &history{changes: c.changes(), faults: c.faults}
	for _, p := range c.all {
		h.records = append(h.records, p.records...)
	}
	h.check()
	counts := map[string]int{}
	for _, r := range h.records {
		counts[r.Kind]++
		if r.Lost {
			counts["lost"]++
		}
	}
	c.t.Logf("%d processes: %v", len(c.all), counts)
	require.Greater(c.t, counts[acquired], 100)
	for _, b := range h.broken {
		c.t.Error(b)
	}
}

// changes reads the full history of every lock from etcd, which is never compacted in this test.
func (c *campaign) changes() (changes map[string][]change) {
	last, err := c.etcd.Put(c.t.Context(), prefix+"end", "end")
	require.NoError(c.t, err)
	etcdtest.EventuallyWithin(c.t, time.Minute, "etcd sends its history", func() bool {
		changes = map[string][]change{}
		ctx, cancel := context.WithCancel(c.t.Context())
		defer cancel()
		// Log in again, because a member may not recognize an old auth token.
		for resp := range c.connect().Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(1)) {
			for _, e := range resp.Events {
				if e.Kv.ModRevision == last.Header.Revision {
					return true
				}
				if name := string(e.Kv.Key); !strings.Contains(name, "/.waiting/") {
					changes[name] = append(changes[name], change{e.Kv.ModRevision, string(e.Kv.Value)})
				}
			}
		}
		return false
	})
	return changes
}

func (h *history) check() {
	h.addStalls()
	byName := map[string][]record{}
	for _, r := range h.records {
		h.checkCall(r)
		if r.Name != "" {
			byName[r.Name] = append(byName[r.Name], r)
		}
	}
	for name, records := range byName {
		if slices.ContainsFunc(records, func(r record) bool { return r.Kind == entered || r.Kind == left }) {
			h.checkStays(name, records)
			continue
		}
		holds := h.holds(name, records)
		h.checkWaits(name, records, holds)
		result := porcupine.CheckOperationsTimeout(modelOf(holds), operations(records, holds), time.Minute)
		if result != porcupine.Ok {
			h.fail("%s: the history is not linearizable: %s\n%s", name, result, describe(records, holds))
		}
	}
}

func (h *history) fail(format string, args ...any) {
	h.broken = append(h.broken, fmt.Sprintf(format, args...))
}

const (
	kill  = "client killed"
	stall = "did not run" // a process pause that the client itself recorded
)

// addStalls adds the pauses that the clients recorded to the faults.
func (h *history) addStalls() {
	for _, r := range h.records {
		if r.Kind == stalled {
			h.faults = append(h.faults, fault{stall, r.by.slot, r.From, r.To})
		}
	}
}

// hurt reports whether a fault may have affected the client in this slot between from and to. The
// slot everyone matches any client. A fault's effects last for one TTL after it ends, and a process
// pause counts only if it is longer than a fifth of the TTL.
func (h *history) hurt(slot int, from, to instant) bool {
	return slices.ContainsFunc(h.faults, func(f fault) bool {
		serious := f.what != stall || f.to.sub(f.from) > ttl/5
		return serious && (slot == everyone || f.slot == everyone || f.slot == slot) && f.from < to && f.to.add(ttl) > from
	})
}

// checkCall checks that a call returned by its deadline, unless its process was paused at the time.
// It also checks that any error or lost lock is explained by a recorded fault. The failure of a
// single etcd member is never recorded, so it excuses nothing.
func (h *history) checkCall(r record) {
	ran := !slices.ContainsFunc(h.faults, func(f fault) bool {
		return f.what == stall && f.slot == r.by.slot && f.from < r.To && f.to.add(late) > r.Limit
	})
	if r.Limit != 0 && r.To > r.Limit.add(late) && ran {
		h.fail("%s: client %d: a call returned %v after its limit: %+v", r.Name, r.by.number, r.To.sub(r.Limit), r)
	}
	if (r.Err != "" || r.Lost) && !h.hurt(r.by.slot, r.From.add(-ttl), max(r.From, r.To)) {
		h.fail("%s: client %d: an error without a reason: %+v", r.Name, r.by.number, r)
	}
}

// A hold is one version of a lock's key in etcd. began and over each give the earliest and latest
// possible time at which it began and ended.
type hold struct {
	change
	began, over [2]instant
	client      int
}

const never = instant(math.MaxInt64)

// holds returns a lock's holds in order, with the time bounds that the records imply. It checks
// that etcd stored every token and value that a client acquired. A hold may have no record, if its
// client was killed or never got the response.
func (h *history) holds(name string, records []record) (holds []hold) {
	for _, c := range h.changes[name] {
		if c.value != "" {
			holds = append(holds, hold{change: c, began: [2]instant{0, never}, over: [2]instant{0, never}})
		}
	}
	for _, r := range records {
		for i := range holds {
			switch at := &holds[i]; {
			case r.Kind == acquired && r.Token == at.token:
				at.client, at.began, at.over[0] = r.by.number, [2]instant{r.From, r.To}, max(at.over[0], r.From)
				if r.Value != at.value {
					h.fail("%s: client %d got token %d with value %q, but etcd stored %q", name, r.by.number, r.Token, r.Value, at.value)
				}
				if at.over[0] == r.From {
					at.over[0] = h.heldUntil(r.by, r.From)
				}
			case r.Kind == unlocks && r.Token == at.token:
				at.over[0] = r.From
			case r.Kind == ended && r.Token == at.token:
				at.over[0] = r.From
				if r.Err == "" {
					at.over[1] = r.To
				}
			case (r.Kind == failed || r.Kind == gaveUp || r.Kind == rejected) && r.Value == at.value:
				at.client, at.began[0] = r.by.number, r.From
			}
		}
		if r.Kind == acquired && !slices.ContainsFunc(holds, func(at hold) bool { return at.token == r.Token }) {
			h.fail("%s: client %d got token %d, but etcd never had that", name, r.by.number, r.Token)
		}
	}
	return holds
}

// heldUntil returns the time until which p certainly held a lock that it had at the time from, and
// for which it recorded no end. A killed process held the lock until just before the kill, or it
// would have recorded the end. That does not follow if another fault may have delayed the record.
func (h *history) heldUntil(p *process, from instant) instant {
	delayed := func(f fault) bool {
		return f.what != kill && (f.slot == p.slot || f.slot == everyone) && f.from < p.killed && f.to.add(late) > p.killed
	}
	if p.killed == 0 || slices.ContainsFunc(h.faults, delayed) {
		return from
	}
	return max(from, p.killed.add(-warning/2))
}

// checkWaits checks that no client waited for a free lock for longer than [woken]. A recent fault
// of any client excuses the wait, because that client may have been ahead in the queue.
func (h *history) checkWaits(name string, records []record, holds []hold) {
	for i := range holds[:max(0, len(holds)-1)] {
		from, to := holds[i].over[1], holds[i+1].began[1]
		if from == never || to == never {
			continue
		}
		for _, r := range records {
			waits := r.Kind == acquired || r.Kind == gaveUp
			if free := min(to, r.To).sub(max(from, r.From)); waits && free > woken && !h.hurt(everyone, from.add(-ttl), to) {
				h.fail("%s: client %d waited for %v while the lock was free: %+v", name, r.by.number, free, r)
			}
		}
	}
}

// A step is an operation's input to the Porcupine model. The model's state counts how many times a
// hold has begun or ended, so it is odd while the lock is held.
type step struct {
	kind   string
	number int    // for begins and ended, the state that must precede the step
	value  string // for read, the value that was returned
}

const begins = "begins"

// modelOf returns the sequential model of a lock that has these holds, in this order.
func modelOf(holds []hold) porcupine.Model {
	return porcupine.Model{
		Init: func() any { return 0 },
		Step: func(state, input, _ any) (bool, any) {
			at, s := state.(int), input.(step)
			value := ""
			if at%2 == 1 {
				value = holds[at/2].value
			}
			switch s.kind {
			case rejected:
				return value != "", at
			case read:
				return value == s.value, at
			}
			return at == s.number, at + 1
		},
	}
}

// operations converts a lock's holds, reads and rejections to Porcupine operations.
func operations(records []record, holds []hold) (all []porcupine.Operation) {
	add := func(client int, s step, from, to instant) {
		all = append(all, porcupine.Operation{ClientId: client, Input: s, Call: int64(from), Return: int64(max(from, to))})
	}
	for i, at := range holds {
		add(at.client, step{kind: begins, number: 2 * i}, at.began[0], at.began[1])
		add(at.client, step{kind: ended, number: 2*i + 1}, at.over[0], at.over[1])
	}
	for _, r := range records {
		if r.Kind == rejected || r.Kind == read {
			add(r.by.number, step{kind: r.Kind, value: r.Value}, r.From, r.To)
		}
	}
	return all
}

// describe formats a lock's holds and records for a failure message.
func describe(records []record, holds []hold) string {
	var text strings.Builder
	for _, at := range holds {
		fmt.Fprintf(&text, "in etcd: %+v\n", at)
	}
	slices.SortFunc(records, func(a, b record) int { return int(a.From - b.From) })
	for _, r := range records {
		fmt.Fprintf(&text, "%v to %v: client %d %s, value %q, token %d, lost %t, error %q\n",
			time.Duration(r.From), time.Duration(r.To), r.by.number, r.Kind, r.Value, r.Token, r.Lost, r.Err)
	}
	return text.String()
}
