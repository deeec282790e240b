// Package state reads locks, waiters, leases and jobs from etcd. It never writes.
//
// A read-write lock consists of a key for each client with readers, and of a door: the lock that a
// writer holds, and that everyone who has to wait queues for. A job's record consists of its tick,
// run and status keys, in that order. Package [keys] describes both.
package state

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A Holder is a lock as the CLI displays it. For a read-write lock, its fields are derived from the
// keys of all readers and writers together, so Mode is empty unless the client holds the lock.
type Holder struct {
	keys.Holder
	Waiting int // number of waiters for the lock, or for the whole read-write lock

	Lifetime Lifetime // zero if it was not read
}

// The modes of a read-write lock's holders and waiters, as they appear in JSON output.
const (
	Reading = "read"
	Writing = "write"
)

// String describes the holder for display.
func (h Holder) String() string {
	switch h.Mode {
	case Reading:
		return "reader " + show.Text(h.Value)
	case Writing:
		return "writer " + show.Text(h.Value)
	}
	return show.Text(h.Value)
}

// Label returns the lock's display name, which is the same for all its readers.
func (h Holder) Label() string {
	if h.RWLock != "" && !h.IsPlain() {
		return h.RWLock
	}
	return h.Name
}

// Waiter converts one of the lock's waiters to a Holder that has only a value and a mode.
func (h Holder) Waiter(w keys.Waiter) Holder {
	client := Holder{Holder: keys.Holder{Value: w.Value}}
	if h.RWLock != "" {
		client.Mode, client.Value = ModeOf(w.Value)
	}
	return client
}

// ModeOf splits the value of a read-write lock's door, or of an entry in the door's queue, into the
// mode and the caller's value.
func ModeOf(value string) (mode, rest string) {
	if rest, ok := strings.CutPrefix(value, keys.Reading); ok {
		return Reading, rest
	}
	if rest, ok := strings.CutPrefix(value, keys.Writing); ok {
		return Writing, rest
	}
	return "", value
}

// AsShown converts the result of [keys.Holders] for display.
func AsShown(all []keys.Holder) (list []Holder) {
	for len(all) > 0 {
		name, isRW := keys.RWLockOf(all[0].Name)
		if !isRW {
			h := Holder{Holder: all[0], Waiting: len(all[0].Waiters)}
			// A Share replica's value starts with the partition count, so strip that.
			if of, ok := strings.CutSuffix(h.Semaphore, keys.Replicas("")); ok {
				if _, _, value, ok := keys.ParseWaiter(keys.SlotQueue(of), h.Value); ok {
					h.Value = value
				}
			}
			list, all = append(list, h), all[1:]
			continue
		}
		end := slices.IndexFunc(all, func(h keys.Holder) bool { return !strings.HasPrefix(h.Name, keys.RWKeys(name)) })
		if end < 0 {
			end = len(all)
		}
		list, all = append(list, rwHolders(name, all[:end])...), all[end:]
	}
	return list
}

// rwHolders returns the holders of a read-write lock in acquisition order. A client that holds the
// door may still be waiting: a writer waits for earlier readers, and a reader holds the door only
// briefly on its way in. Such a client is listed as the first waiter, and the door as having no
// holder.
func rwHolders(name string, all []keys.Holder) (list []Holder) {
	first := int64(math.MaxInt64) // the lowest token among the readers
	for _, h := range all {
		if h.Name != keys.Door(name) {
			first = min(first, h.Token)
		}
	}
	writes, waiting := false, 0
	for _, h := range all { // the door sorts before the reader keys
		mode := Reading
		if h.Name == keys.Door(name) {
			atDoor := keys.Waiter{Value: h.Value, Lease: h.Lease, Since: h.Token}
			mode, h.Value = ModeOf(h.Value)
			if writes = mode == Writing && h.Token < first; !writes && mode != "" {
				h.Waiters = slices.Insert(h.Waiters, 0, atDoor)
				h.Value, h.Token, h.Lease, mode = "", 0, 0, ""
			}
		} else if writes { // this reader will see the writer and back off
			continue
		}
		waiting += len(h.Waiters) // only the door has waiters
		h.RWLock, h.Mode = name, mode
		list = append(list, Holder{Holder: h, Waiting: waiting})
	}
	slices.SortFunc(list, func(a, b Holder) int { return cmp.Compare(a.Token, b.Token) })
	return list
}

// IsPlain reports whether the lock's key has no lease, in which case no client holds the lock and
// none can acquire it.
func (h Holder) IsPlain() bool { return h.Token != 0 && h.Lease == 0 }

// IsDetached reports whether the lock is detached: no client renews it or watches it, and its value
// only names the client that acquired it.
func (h Holder) IsDetached() bool { return keys.IsDetached(h.Lease) }

// LeaseNote returns text to append to the holder's name, such as ", unresponsive 12s" or
// ", detached, expires in 4m10s". It is empty for a healthy attached holder.
func (h Holder) LeaseNote() string {
	switch {
	case h.Lifetime.Detached:
		return ", detached, " + h.Lifetime.String()
	case h.IsDetached(): // the lease was not read
		return ", detached"
	case h.Lifetime.Unresponsive():
		return ", " + h.Lifetime.String()
	}
	return ""
}

// Join returns a comma-separated list of the holders' texts.
func Join(holders []Holder, text func(Holder) string) string {
	var all []string
	for _, h := range holders {
		all = append(all, text(h))
	}
	return strings.Join(all, ", ")
}
