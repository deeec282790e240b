package faults

import (
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	late  = 500 * time.Millisecond // how long after its deadline a call may return
	woken = 3 * time.Second        // how long a client may wait for a free lock
)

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

// A stay is a critical section: a period in which a client certainly held a lock.
type stay struct {
	record // the entered record
	until  instant
}

// checkStays checks that a writer's stay overlaps no other stay, and that consecutive writers have
// increasing tokens. The holder of a partition counts as a writer. Stays within one acquisition may
// have the same token.
func (h *history) checkStays(name string, records []record) {
	type hold struct {
		by    *process
		token int64
	}
	ends := map[hold]instant{}
	for _, r := range records {
		if r.Kind == left {
			ends[hold{r.by, r.Token}] = r.From
		}
	}
	var stays []stay
	for _, r := range records {
		if r.Kind != entered {
			continue
		}
		s := stay{r, h.heldUntil(r.by, r.To)}
		if end, ok := ends[hold{r.by, r.Token}]; ok {
			s.until = end
		}
		stays = append(stays, s)
	}
	slices.SortFunc(stays, func(a, b stay) int { return int(a.To - b.To) })
	for i, s := range stays {
		for _, next := range stays[i+1:] {
			if next.To > s.until {
				break
			}
			sameHold := next.by == s.by && next.Token == s.Token // Share ran the callback again
			if !sameHold && (s.Value == writing || next.Value == writing) {
				h.fail("%s: client %d is %s with token %d, and client %d is %s with token %d", name, s.by.number, s.Value, s.Token, next.by.number, next.Value, next.Token)
			}
		}
		if i > 0 && s.Value == writing && stays[i-1].Value == writing && (s.Token < stays[i-1].Token || s.Token == stays[i-1].Token && s.by != stays[i-1].by) {
			h.fail("%s: client %d writes with token %d, and there was token %d before", name, s.by.number, s.Token, stays[i-1].Token)
		}
	}
}
