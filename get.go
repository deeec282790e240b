package locker

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// Get returns the current value of the named lock, whichever client holds it. If the lock is free,
// Get returns a [LockNotFound] error. During a forced release, the value is "locker release on
// HOST:PID", so validate it before you dial or parse it. To pass a context or get the fencing
// token, use [Client.Holder].
func (c Client) Get(name string) (string, error) {
	name = own(name)
	if err := c.checkName(context.Background(), name); err != nil {
		return "", wrap("get lock", name, err)
	}

	kv, err := c.core.Read(context.Background(), c.prefix+name)
	if err != nil {
		return "", wrap("get lock", name, err)
	}
	if kv == nil {
		return "", LockNotFound{name}
	}
	return string(kv.Value), nil
}

// Inspect reports whether the named lock is free, without acquiring it. [Report.Msg] is [Success]
// if the lock is free and [Fail] if it is held. If the request fails, Msg is Fail and [Report.Err]
// is non-nil. The result may be out of date by the time Inspect returns.
func (c Client) Inspect(name string) Report {
	_, err := c.Get(name)
	if errors.As(err, new(LockNotFound)) {
		return Report{Msg: Success, Done: closedChan}
	}
	return Report{Msg: Fail, Err: err, Done: closedChan}
}

// A Holder describes a lock: who holds it and who is waiting for it.
//
// A [Semaphore] appears as one Holder for each occupied slot, plus one with Slot -1 that lists the
// clients in its queue, if there are any. A busy semaphore's waiters often haven't joined it.
//
// A read-write lock appears as one Holder for each reading client, with a name such as
// NAME/.rw/reader/1y2p0ij32e8e7. Its Value is that of the client's first reader, even after that
// reader has finished, so give all of a client's readers the same value, such as the replica's
// name. The writer and the queue appear in a Holder named NAME/.rw/door, where each value starts
// with "read " or "write ". A writer is listed as the holder there even while it is still waiting
// for readers to finish, and a reader that it blocks can appear for a moment, with a Token that is
// at least the writer's.
type Holder struct {
	// Name is the lock's name. Slot 2 of a semaphore is named NAME/.slots/#2, which you can pass to
	// [Client.Get] and [Client.Follow].
	Name string

	// Value is the value that the holder set, or "locker release on HOST:PID" during a forced
	// release. It is "" if the lock is free, as when a waiter is about to acquire it.
	Value string

	// Token is the holder's fencing token, or 0 if the lock is free.
	Token int64

	// Lease is the ID of the holder's etcd lease, or 0 if the lock is free.
	Lease int64

	// LeaseID is Lease in hexadecimal, as etcdctl prints it, or "" if the lock is free. Prefer it
	// in JSON, because JavaScript rounds 64-bit integers.
	LeaseID string

	// Waiters lists the waiting clients in the order in which they joined the queue.
	Waiters []Waiter

	// Semaphore is the name of the semaphore that this entry belongs to, if any.
	Semaphore string

	// Slot is the semaphore slot number, or -1 for the entry that lists a semaphore's queue. It
	// is 0 for other locks.
	Slot int

	// RWLock is the name of the read-write lock that this entry belongs to, if any.
	RWLock string

	// Mode is "read" or "write" for a read-write lock that is held, and "" otherwise.
	Mode string
}

// A Waiter describes a client in a lock's queue.
type Waiter struct {
	// Value is the value that the lock will have when this client acquires it. It can be that of a
	// call that has given up while others in the client still wait, and the lock then has that
	// value for a moment too.
	Value string

	Lease   int64  // the ID of the client's etcd lease
	LeaseID string // Lease in hexadecimal, as etcdctl prints it
	Since   int64  // the etcd revision at which the client joined the queue
	Slots   int    // the semaphore size that the client is using; 0 for other locks
}

// Holder returns the current holder of a lock, including its fencing token, or [LockNotFound] if
// the lock is free. During a forced release, that holder is the operator; see [Holder.Value]. The
// call reads a single key, so Waiters is always empty; use [Client.Holders] to see the queue.
func (c Client) Holder(ctx context.Context, name string) (Holder, error) {
	name = own(name)
	if err := c.checkRequest(ctx, name); err != nil {
		return Holder{}, wrap("get lock", name, err)
	}

	began := time.Now()
	kv, err := c.core.Read(ctx, c.prefix+name)
	switch {
	case err != nil:
		err = c.explainDeadline(ctx, began, err)
		err = hideVerdict(err, LockNotFound{name})
		return Holder{}, wrap("get lock", name, err)
	case kv == nil:
		return Holder{}, LockNotFound{name}
	}
	return newHolder(keys.NewHolder(name, kv)), nil
}

// Holders lists the locks and semaphore slots whose names start with prefix, sorted by name. It
// includes every lock that is held or has waiters, and is intended for operators and status pages.
// Keys without a lease are not locks, so Holders skips them without fetching their values.
//
// Holders reads the keys in pages, so the result is not a consistent snapshot: a lock that changes
// during the call may appear in its old state, its new state or a mix of both, such as the old
// holder without the waiter that has replaced it. ctx bounds the whole call, and the client's
// timeout bounds each page.
func (c Client) Holders(ctx context.Context, prefix string) ([]Holder, error) {
	prefix = own(prefix)
	const op = "list locks with prefix"
	if err := c.checkOpen(ctx); err != nil {
		return nil, wrap(op, prefix, err)
	}
	if ctx == nil {
		return nil, wrap(op, prefix, errNilContext)
	}

	began := time.Now()
	kvs, err := c.core.List(ctx, c.prefix+prefix)
	if err != nil {
		return nil, wrap(op, prefix, c.explainDeadline(ctx, began, err))
	}

	found := keys.Holders(kvs, c.prefix)
	list := make([]Holder, len(found))
	for i, h := range found {
		list[i] = newHolder(h)
	}
	return list, nil
}

// newHolder converts a holder to its public form.
func newHolder(from keys.Holder) Holder {
	h := Holder{
		Name:      from.Name,
		Value:     from.Value,
		Token:     from.Token,
		Lease:     from.Lease,
		Semaphore: from.Semaphore,
		Slot:      from.Slot,
		RWLock:    from.RWLock,
		Mode:      from.Mode,
	}
	if h.Token != 0 { // the lock is held
		h.LeaseID = leaseID(h.Lease)
	}

	for _, w := range from.Waiters {
		h.Waiters = append(h.Waiters, Waiter{
			Value:   w.Value,
			Lease:   w.Lease,
			LeaseID: leaseID(w.Lease),
			Since:   w.Since,
			Slots:   w.Slots,
		})
	}
	return h
}

// leaseID formats a lease ID as etcdctl does.
func leaseID(lease int64) string { return fmt.Sprintf("%016x", lease) }
