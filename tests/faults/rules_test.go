package faults

import (
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	late          = 500 * time.Millisecond // how long after its deadline a call may return
	woken         = 3 * time.Second        // how long a client may wait for a free lock
	harmlessStall = ttl / 5                // the longest process pause that excuses no error or wait
)

// check applies every rule to the history.
func (h *history) check() {
	h.addStalls()

	byName := map[string][]record{}
	for _, r := range h.records {
		h.checkDeadline(r)
		h.checkError(r)
		if r.Name != "" {
			byName[r.Name] = append(byName[r.Name], r)
		}
	}

	for name, records := range byName {
		// For partitions and the read-write lock, clients record critical sections, not calls.
		if slices.ContainsFunc(records, record.boundsStay) {
			h.checkStays(name, records)
			continue
		}

		holds := h.holds(name, records)
		h.checkStored(name, records, holds)
		h.checkWaits(name, records, holds)
		h.checkLinearizable(name, records, holds)
	}

	h.checkOneCount()
}

// checkDeadline checks that a call returns within [late] of its deadline, unless its process was
// paused.
func (h *history) checkDeadline(r record) {
	overdue := r.Limit != 0 && r.To > r.Limit.add(late)
	if overdue && !h.pausedNearDeadline(r) {
		h.fail("%s: client %d: a call returned %v after its limit: %+v", r.Name, r.by.number, r.To.sub(r.Limit), r)
	}
}

// checkError checks that calls succeed and locks survive, even if one etcd member fails. The
// exceptions are a cluster without quorum, and a client that was killed, paused or partitioned.
func (h *history) checkError(r record) {
	if r.Err == "" && !r.Lost {
		return
	}

	end := max(r.From, r.To)  // the record of a lost lock may have no To
	since := r.From.add(-ttl) // with the TTL that hurt adds, a fault excuses errors for two TTLs
	clientHurt := h.hurt(r.by.slot, since, end)
	if !clientHurt {
		h.fail("%s: client %d: an error without a reason: %+v", r.Name, r.by.number, r)
	}
}

// checkStored checks that a call reports success only if etcd has stored its value, at the revision
// that is its fencing token. There are no exceptions.
func (h *history) checkStored(name string, records []record, holds []hold) {
	for _, r := range records {
		if r.Kind != acquired {
			continue
		}

		i := slices.IndexFunc(holds, func(held hold) bool { return held.token == r.Token })
		if i < 0 {
			h.fail("%s: client %d got token %d, but etcd never had that", name, r.by.number, r.Token)
			continue
		}
		if stored := holds[i].value; r.Value != stored {
			h.fail("%s: client %d got token %d with value %q, but etcd stored %q",
				name, r.by.number, r.Token, r.Value, stored)
		}
	}
}

// checkWaits checks that a released lock goes to a waiter: no client waits for a free lock for
// longer than [woken], unless a fault has hurt some client within the last two TTLs.
func (h *history) checkWaits(name string, records []record, holds []hold) {
	for i := 1; i < len(holds); i++ {
		from, to := holds[i-1].ended.latest, holds[i].began.latest
		gapUnknown := from == never || to == never
		if gapUnknown {
			continue // no client recorded a successful release, or the next acquisition
		}

		for _, r := range records {
			mayHaveWaited := r.Kind == acquired || r.Kind == gaveUp
			whileFree := min(to, r.To).sub(max(from, r.From))
			if !mayHaveWaited || whileFree <= woken {
				continue
			}

			// The client that was hurt may have been ahead in the queue.
			anyClientHurt := h.hurt(everyone, from.add(-ttl), to)
			if !anyClientHurt {
				h.fail("%s: client %d waited for %v while the lock was free: %+v", name, r.by.number, whileFree, r)
			}
		}
	}
}

// checkLinearizable checks that a lock has one holder at a time, in the order of the fencing
// tokens, and that reads and rejections are never stale. A lost lock counts as held for [warning]
// after Held last returned true, so this also checks that holders learn of a loss in time.
func (h *history) checkLinearizable(name string, records []record, holds []hold) {
	result := porcupine.CheckOperationsTimeout(modelOf(holds), operations(records, holds), time.Minute)
	if result != porcupine.Ok {
		h.fail("%s: the history is not linearizable: %s\n%s", name, result, describe(records, holds))
	}
}

// checkStays applies the rules for a read-write lock or a partition, whose holder counts as a
// writer.
func (h *history) checkStays(name string, records []record) {
	stays := h.stays(records)
	for i, s := range stays {
		h.checkExclusion(name, s, stays[i+1:])
	}

	writers := slices.DeleteFunc(stays, func(s stay) bool { return !s.writes() })
	for i := 1; i < len(writers); i++ {
		h.checkTokenOrder(name, writers[i-1], writers[i])
	}
}

// checkExclusion checks that a writer excludes all other holders. It compares s with the stays that
// began after it, which must be sorted.
func (h *history) checkExclusion(name string, s stay, later []stay) {
	for _, next := range later {
		if next.To > s.until {
			return // this stay and the remaining ones began after s had ended
		}

		bothRead := !s.writes() && !next.writes()
		callbackRanAgain := s.acquisition() == next.acquisition()
		if bothRead || callbackRanAgain {
			continue
		}
		h.fail("%s: client %d is %s with token %d, and client %d is %s with token %d",
			name, s.by.number, s.Value, s.Token, next.by.number, next.Value, next.Token)
	}
}

// checkTokenOrder checks that a writer gets a higher fencing token than the writer just before it,
// unless Share has run its callback again without releasing the partition.
func (h *history) checkTokenOrder(name string, previous, s stay) {
	callbackRanAgain := s.acquisition() == previous.acquisition()
	if s.Token <= previous.Token && !callbackRanAgain {
		h.fail("%s: client %d writes with token %d, and there was token %d before",
			name, s.by.number, s.Token, previous.Token)
	}
}

// checkOneCount checks that no client starts on a partition while any is being worked on with
// another partition count. There are no exceptions.
func (h *history) checkOneCount() {
	longest := map[int]stay{} // by count, the stay that ends last among those that have begun
	for _, s := range h.partitionStays() {
		for count, other := range longest {
			if count != s.Count && s.To <= other.until {
				h.fail("client %d works on %s of %d, and client %d on %s of %d",
					other.by.number, other.Name, other.Count, s.by.number, s.Name, s.Count)
			}
		}
		if s.until > longest[s.Count].until {
			longest[s.Count] = s
		}
	}
}

// pausedNearDeadline reports whether the process that made a call was paused at any time from
// [late] before the call's deadline until its return.
func (h *history) pausedNearDeadline(r record) bool {
	return slices.ContainsFunc(h.faults, func(f fault) bool {
		callerPaused := f.what == stall && f.slot == r.by.slot
		return callerPaused && f.lingering(late).overlaps(r.Limit, r.To)
	})
}

// hurt reports whether a fault may have affected the client in this slot between from and to. The
// slot everyone matches any client. A fault's effects last for one TTL after it ends. The failure
// of a single etcd member is never recorded, so it excuses nothing.
func (h *history) hurt(slot int, from, to instant) bool {
	return slices.ContainsFunc(h.faults, func(f fault) bool {
		harmless := f.what == stall && f.to.sub(f.from) <= harmlessStall
		return !harmless && f.affects(slot) && f.lingering(ttl).overlaps(from, to)
	})
}
