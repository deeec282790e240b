package faults

import (
	"time"

	"golang.org/x/sys/unix"
)

// An instant is a CLOCK_MONOTONIC reading in nanoseconds. All processes on a machine share this
// clock, so their instants are comparable.
type instant int64

func now() instant {
	var ts unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &ts); err != nil {
		panic(err)
	}
	return instant(ts.Nano())
}

func (i instant) add(d time.Duration) instant { return i + instant(d) }
func (i instant) sub(j instant) time.Duration { return time.Duration(i - j) }

// The kinds of records.
const (
	acquired = "acquired" // the client got the lock, with Value and Token
	rejected = "rejected" // another client holds the lock
	read     = "read"     // Get returned a value, or "" for a free lock
	unlocks  = "unlocks"  // the client held the lock at From, and is about to call Unlock
	ended    = "ended"    // released or lost between From and To, or after From if Err is set
	gaveUp   = "gave up"  // LockWait's context expired
	failed   = "failed"   // the call returned an error
	watched  = "watched"  // Watch returned after its quit channel was closed
	stalled  = "stalled"  // the process was not running between From and To
	measured = "measured" // a sample of resource usage
	started  = "started"  // the client has connected to etcd
	idle     = "idle"     // the client holds no locks, and will acquire no more
	entered  = "entered"  // a critical section began; Value is reading or writing
	left     = "left"     // the critical section ended
)

const (
	reading = "reading"
	writing = "writing"
)

// A record is a JSON line that a client prints to report a completed call or another event.
type record struct {
	Kind     string
	Name     string         `json:",omitempty"`
	Value    string         `json:",omitempty"`
	Token    int64          `json:",omitempty"`
	Count    int            `json:",omitempty"` // a Share callback's number of partitions
	From, To instant        // when the call began and returned
	Limit    instant        `json:",omitempty"` // the call's deadline
	Lost     bool           `json:",omitempty"` // the lock was lost before it was released
	Err      string         `json:",omitempty"`
	Metrics  map[string]int `json:",omitempty"` // set if Kind is measured

	by *process // set by the parent
}

// boundsStay reports whether r is the beginning or the end of a critical section.
func (r record) boundsStay() bool { return r.Kind == entered || r.Kind == left }

// An acquisition identifies one time that a process got a given lock. Readers that share a fencing
// token count as one.
type acquisition struct {
	by    *process
	token int64
}

func (r record) acquisition() acquisition { return acquisition{by: r.by, token: r.Token} }

// errText returns the value of a record's Err field for err.
func errText(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}
