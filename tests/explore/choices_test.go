package explore

import (
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// maxChoices is the number of initial steps at which a plan can make a choice. Later steps add
// little, because they mostly renew leases and remove leftover keys.
const maxChoices = 150

// An alternative moves an event to a different turn.
type alternative struct {
	event *event
	turn  turn
}

// insteadOf returns the alternatives to letting first happen: delaying or losing it, or letting
// another actor go first.
func (h *history) insteadOf(first *event) (all []alternative) {
	for _, t := range h.laterTurns(first) {
		all = append(all, alternative{event: first, turn: t})
	}

	for _, e := range h.events {
		isReadyActor := e.turn == acts || e.turn == ends
		if e != first && isReadyActor {
			all = append(all, alternative{event: e, turn: next})
		}
	}
	return all
}

// laterTurns returns the turns to which a choice can postpone the first event.
func (h *history) laterTurns(first *event) (turns []turn) {
	if first.moved {
		return nil
	}
	if !first.isMessage() {
		return []turn{slow}
	}
	if isKeepAlive(first.message) && time.Since(h.start) > ttl {
		return nil // keepalives after the first TTL add nothing new
	}

	// These turns make a difference only if another event can overtake the message.
	for _, t := range []turn{behind, idle} {
		if slices.ContainsFunc(h.events, func(e *event) bool { return e != first && e.turn < t }) {
			turns = append(turns, t)
		}
	}
	turns = append(turns, late, slow, lost)

	// A stream can't stall until the end without its connection breaking.
	if !isStreamed(first.message) {
		turns = append(turns, last)
	}
	return turns
}

// silence is how long a client waits on an unresponsive connection before closing it.
const silence = time.Second

// A random walk makes a choice at one step in oneIn, on average.
const oneIn = 12

// choose applies the choice for this step, and reports whether there was one.
func (h *history) choose(first *event) bool {
	step := len(h.alternatives)
	if step == maxChoices {
		return false
	}

	all := h.insteadOf(first)
	h.alternatives = append(h.alternatives, len(all))
	chosen := h.pick(step, len(all))
	if chosen == 0 || chosen > len(all) {
		return false
	}

	a := all[chosen-1]
	h.made = append(h.made, choice{step: step, alternative: chosen})
	h.note("CHOICE %d.%d, %s: %s", step, chosen, a.turn, a.event.text)
	h.move(a.event, a.turn)
	return true
}

// pick returns the number of the alternative that the random walk or the plan selects at a step,
// or 0 for the default event.
func (h *history) pick(step, alternatives int) int {
	if h.random != nil && alternatives > 0 {
		deviates := h.random.IntN(oneIn) == 0
		if deviates {
			return 1 + h.random.IntN(alternatives)
		}
	}

	if len(h.plan) == 0 || h.plan[0].step != step {
		return 0
	}
	planned := h.plan[0]
	h.plan = h.plan[1:]
	return planned.alternative
}

// move gives an event a different turn, and records the delay so that the rules can allow for it.
func (h *history) move(e *event, t turn) {
	e.turn = t
	e.moved = true
	if t == next {
		e.number = -1 // ahead of the messages, which have the same turn
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	if !e.isMessage() {
		if t == slow {
			h.rested = true
			e.due = time.Now().Add(ttl) // long enough that a holder must notice a loss
		}
		return
	}

	h.worst = max(h.worst, t)
	c := h.clients[e.client]
	c.delay = max(c.delay, t)
	if grant, ok := e.message.(*pb.LeaseGrantRequest); ok && t >= late {
		h.lateGrants[grant.ID] = true
	}

	switch t {
	case slow:
		e.due = time.Now().Add(ttl / 2)
		h.slow[e.slowKey()] = e.due
	case lost:
		e.due = time.Now().Add(silence)
	}
}
