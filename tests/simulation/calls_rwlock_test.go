package simulation

import (
	"context"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker"
)

// readOrWrite acquires and releases the read-write lock. One call in four is a writer.
func (u *user) readOrWrite() {
	l, what, value := u.client.ReadLock(rwLock), "read", u.value()
	if u.rand.IntN(4) == 0 {
		l, what = u.client.WriteLock(rwLock), "write"
	}
	waits := u.rand.IntN(u.client.tries) > 0
	if !waits { // align try-locks to 100 ms boundaries, so that they race
		time.Sleep(100*time.Millisecond - time.Since(u.start)%(100*time.Millisecond))
	}
	began := time.Now()
	if what == "read" {
		u.mu.Lock()
		u.reading[u.client.name]++
		u.mu.Unlock()
	}
	ctx, cancel := context.Background(), func() {}
	var done func()
	if waits {
		ctx, cancel = u.patience()
		done = u.wait(ctx, what, door)
	} else {
		value += impatient
		done = u.within("a try to "+what, u.client, timeout)
	}
	defer cancel()
	if u.rand.IntN(2) == 0 {
		f := &function{user: u, value: value, done: done, release: timeout}
		run := func(ctx context.Context, token int64) error {
			f.name, f.value = u.rwKey(what, value, token)
			return f.run(ctx, token)
		}
		var err error
		if waits {
			err = l.Do(ctx, value, run)
		} else {
			_, err = l.TryDo(ctx, value, run)
		}
		f.done()
		if !f.ran {
			u.checkRWFailure(what, value, waits, began, err)
		}
		return
	}
	acquire := l.Lock
	if waits {
		acquire = l.LockWait
	}
	r := acquire(ctx, value)
	done()
	if r.Msg != locker.Success {
		u.checkRWFailure(what, value, waits, began, r.Err)
		return
	}
	name, value := u.rwKey(what, value, r.Token)
	h := u.beginHold(u, name, value, r.Token, r.Done, r.Cause)
	u.keepOrYield(h, r, r.Done)
	u.release(h, r, nil)
}

// rwKey returns the key and stored value of the reader or writer with this token. The readers in a
// client share one key, which has the first reader's value. It locks u.mu.
func (u *user) rwKey(what, value string, token int64) (string, string) {
	if what == "write" {
		return door, writes + value
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	key, last := readers, &version{} // if nothing matches, a key that etcd never had
	for name, l := range u.locks {
		for _, v := range l.versions {
			// Pick the latest match, because etcd reuses revisions after a restore.
			if strings.HasPrefix(name, readers) && v.revision == token && u.owners[v.lease] == u.client.name && v.began.After(last.began) {
				key, last = name, v
			}
		}
	}
	return key, last.value
}
