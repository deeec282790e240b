package explore

import (
	"time"
)

// An event is something that can happen next: a message arrives, or an actor acts.
type event struct {
	text     string
	client   int // the client that sends, receives or acts; noClient for the operator
	turn     turn
	number   int           // orders events that have the same turn
	due      time.Time     // when the event is ready, if its turn is slow or lost
	message  any           // the request, shared by all its copies; nil if an actor acts
	response bool          // this is the response to message, not the request itself
	revision int64         // the revision in the response's header, or 0
	moved    bool          // a choice has changed the turn, or no choice may change it
	lost     bool          // the connection breaks instead of delivering the message
	happens  chan struct{} // closed when the event happens
	do       func()        // runs when the event happens; may be nil
}

func (e *event) isMessage() bool { return e.message != nil }

// isMovedMessage reports whether a choice has delayed the message, or one of its copies.
func (e *event) isMovedMessage() bool { return e.isMessage() && e.moved }

// hasDueTime reports whether the event is waiting for e.due.
func (e *event) hasDueTime() bool { return e.turn == slow || e.turn == lost }

// isLateMessage reports whether e is a message that is waiting for time to advance.
func (e *event) isLateMessage() bool { return e.isMessage() && (e.turn == late || e.hasDueTime()) }

// precedes reports whether e happens before other if both are ready.
func (e *event) precedes(other *event) bool {
	if e.turn != other.turn {
		return e.turn < other.turn
	}
	return e.number < other.number
}

// place returns where the event happens, as an index into history.places.
func (e *event) place() int {
	if e.isMessage() && !e.response {
		return 0 // at etcd
	}
	return e.client + 1
}

// noClient is the client index of an event that belongs to no client.
const noClient = -1

// A turn is an event's priority: events with a lower turn happen first. Events with a turn up to
// idle are ready, and virtual time advances only when no ready event can happen.
type turn int

const (
	next   turn = iota // the default for messages, which arrive in order
	behind             // after the other undelayed messages
	acts               // after those messages too; the default for calls and disturbances
	ends               // after late, slow and lost messages too; the default for releases
	idle               // after all actors have acted
	late               // after time has advanced; copies of the message are not delayed
	slow               // after half a TTL, as are its copies; for an actor, after a whole TTL
	lost               // never: after a silence, the connection breaks instead
	last               // after all calls have returned
)

func (t turn) String() string {
	return [...]string{
		next:   "next",
		behind: "behind the other messages",
		acts:   "act",
		ends:   "end",
		idle:   "behind all actors",
		late:   "late",
		slow:   "slow",
		lost:   "lost",
		last:   "after all calls",
	}[t]
}
