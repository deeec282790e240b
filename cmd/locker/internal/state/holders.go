// Package state reads locks, waiters, leases and jobs from etcd. It never writes.
package state

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A Holder is a lock as the command shows it. For a read-write lock, its fields follow from the
// keys of all readers and writers together, so Mode is empty unless the client holds the lock.
type Holder struct {
	keys.Holder
	Waiting int // the clients that wait for the lock, or for the whole readers/writer lock

	Lifetime Lifetime // zero if it was not read
}

// The modes of those who hold a readers/writer lock or wait for it, for scripts.
const (
	Reading = "read"
	Writing = "write"
)

// String names the holder for people.
func (h Holder) String() string {
	switch h.Mode {
	case Reading:
		return "reader " + show.Text(h.Value)
	case Writing:
		return "writer " + show.Text(h.Value)
	}
	return show.Text(h.Value)
}

// Label returns the name of the lock for people, which all its readers share.
func (h Holder) Label() string {
	if h.RWLock != "" && !h.IsPlain() {
		return h.RWLock
	}
	return h.Name
}

// Waiter returns a client that waits for the lock, with its mode.
func (h Holder) Waiter(w keys.Waiter) Holder {
	client := Holder{Holder: keys.Holder{Value: w.Value}}
	if h.RWLock != "" {
		client.Mode, client.Value = ModeOf(w.Value)
	}
	return client
}

// ModeOf splits a value that clients give to the door of a readers/writer lock.
func ModeOf(value string) (mode, rest string) {
	if rest, ok := strings.CutPrefix(value, keys.Reading); ok {
		return Reading, rest
	}
	if rest, ok := strings.CutPrefix(value, keys.Writing); ok {
		return Writing, rest
	}
	return "", value
}

// AsShown converts the result of [keys.Holders].
func AsShown(all []keys.Holder) (list []Holder) {
	for len(all) > 0 {
		name, isRW := keys.RWLockOf(all[0].Name)
		if !isRW {
			h := Holder{Holder: all[0], Waiting: len(all[0].Waiters)}
			if of, ok := strings.CutSuffix(h.Semaphore, keys.Replicas("")); ok { // the value has the number of partitions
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
		list, all = append(list, sides(name, all[:end])...), all[end:]
	}
	return list
}

// sides returns the holders of a readers/writer lock, first come first. A client that has the door
// may still wait: a writer for the readers before it, and a reader for a moment. Then it is the
// first of the waiters, and the door has no holder.
func sides(name string, all []keys.Holder) (list []Holder) {
	first := int64(math.MaxInt64) // the token of the first reader
	for _, h := range all {
		if h.Name != keys.Door(name) {
			first = min(first, h.Token)
		}
	}
	writes, waiting := false, 0
	for _, h := range all { // the door comes before the readers
		mode := Reading
		if h.Name == keys.Door(name) {
			atDoor := keys.Waiter{Value: h.Value, Lease: h.Lease, Since: h.Token}
			mode, h.Value = ModeOf(h.Value)
			if writes = mode == Writing && h.Token < first; !writes && mode != "" {
				h.Waiters = slices.Insert(h.Waiters, 0, atDoor)
				h.Value, h.Token, h.Lease, mode = "", 0, 0, ""
			}
		} else if writes { // this reader finds the writer, and gives up
			continue
		}
		waiting += len(h.Waiters) // all are at the door
		h.RWLock, h.Mode = name, mode
		list = append(list, Holder{Holder: h, Waiting: waiting})
	}
	slices.SortFunc(list, func(a, b Holder) int { return cmp.Compare(a.Token, b.Token) })
	return list
}

// IsPlain reports whether the lock's key has no lease. No client holds the lock then, and none can
// acquire it.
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
