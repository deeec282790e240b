package simulation

import (
	"context"
	"time"

	"github.com/PumpkinSeed/locker"
)

// An rwCall is an attempt to acquire the read-write lock.
type rwCall struct {
	mode  string // "read" or "write"
	value string
	waits bool // false for a try-lock
	began time.Time
}

// readOrWrite acquires and releases the read-write lock. One call in four is a writer.
func (u *user) readOrWrite() {
	lock := u.client.ReadLock(rwLock)
	c := rwCall{mode: "read", value: u.value()}
	if oneIn(u.rand, 4) {
		lock = u.client.WriteLock(rwLock)
		c.mode = "write"
	}

	c.waits = !oneIn(u.rand, u.client.tries)
	if !c.waits {
		c.value += impatient
		time.Sleep(u.untilNext(100 * time.Millisecond)) // align the try-locks, so that they race
	}

	c.began = time.Now()
	if c.mode == "read" {
		u.mu.Lock()
		u.reading[u.client.name]++
		u.mu.Unlock()
	}

	ctx := context.Background()
	var done func()
	if c.waits {
		var cancel context.CancelFunc
		ctx, cancel = u.patience()
		defer cancel()
		done = u.wait(ctx, c.mode, door)
	} else {
		done = u.within("a try to "+c.mode, u.client, u.timeout)
	}

	if oneIn(u.rand, 2) {
		u.doRW(ctx, lock, c, done)
	} else {
		u.holdRW(ctx, lock, c, done)
	}
}

// doRW holds the read-write lock with Do or TryDo. done stops timing the acquisition.
func (u *user) doRW(ctx context.Context, lock locker.RWLock, c rwCall, done func()) {
	f := u.newCallback("", c.value, done)
	run := func(ctx context.Context, token int64) error {
		f.name, f.value = u.rwKey(c, token)
		return f.run(ctx, token)
	}

	var err error
	if c.waits {
		err = lock.Do(ctx, c.value, run)
	} else {
		_, err = lock.TryDo(ctx, c.value, run)
	}
	f.done()
	if !f.ran {
		u.rwFailed(c, err)
		return
	}
	f.checkQuietReturn(c.mode, err)
}

// holdRW holds the read-write lock with LockWait or TryLock. done stops timing the acquisition.
func (u *user) holdRW(ctx context.Context, lock locker.RWLock, c rwCall, done func()) {
	acquire := lock.TryLock
	if c.waits {
		acquire = lock.LockWait
	}
	r := acquire(ctx, c.value)
	done()
	if !c.waits {
		r = u.checkDenial(r)
	}
	if r.Msg != locker.Success {
		u.rwFailed(c, r.Err)
		return
	}

	key, value := u.rwKey(c, r.Token)
	h := u.beginHold(key, value, r.Token, r.Done, r.Cause)
	u.keepOrYield(h, r, r.Done)
	u.release(h, r, nil)
}

// rwKey returns the key and stored value of the reader or writer with this token. The readers in a
// client share one key, which has the first reader's value.
func (u *user) rwKey(c rwCall, token int64) (key, value string) {
	if c.mode == "write" {
		return door, writes + c.value
	}

	u.mu.Lock()
	defer u.mu.Unlock()

	key = readers // if nothing matches, a key that etcd never had
	latest := &version{}
	for name, l := range u.locks {
		if !isReader(name) {
			continue
		}
		for _, v := range l.versions {
			matches := v.revision == token && u.ownerOf(v) == u.client.name
			if matches && v.began.After(latest.began) { // etcd reuses revisions after a restore
				key = name
				latest = v
			}
		}
	}
	return key, latest.value
}

// rwFailed records and checks a call that did not acquire the read-write lock.
func (u *user) rwFailed(c rwCall, err error) {
	u.mu.Lock()
	if c.mode == "read" {
		u.reading[u.client.name]--
	}

	u.lock(door) // from now on, the operator may pick the door
	names := []string{door}
	for name := range u.locks {
		if isReader(name) {
			names = append(names, name)
		}
	}

	if err == nil {
		u.checkRWRejection(c)
	}
	u.mu.Unlock()

	u.checkFailure(c.began, err, names...)
}
