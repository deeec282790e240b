package simulation

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker"
)

// read looks up a lock's holder with Holder, Get or Holders. The result must have been true at some
// point during the call. Once the simulation has settled, the call may fail only if the client is
// closed.
func (u *user) read() {
	if u.rand.IntN(3) == 0 {
		u.holder(u.anyName())
		return
	}
	name, began, done := u.anyName(), time.Now(), u.within("a read", u.client, timeout)
	var value string
	var err error
	if u.rand.IntN(2) == 0 {
		value, err = u.client.Get(name)
		if errors.As(err, new(locker.LockNotFound)) {
			err = nil
		}
	} else {
		var holders []locker.Holder
		holders, err = u.client.Holders(context.Background(), name)
		if i := slices.IndexFunc(holders, func(h locker.Holder) bool { return h.Name == name }); i >= 0 {
			value = holders[i].Value
		}
	}
	done()
	u.mu.Lock()
	defer u.mu.Unlock()
	switch {
	case err != nil && !errors.Is(err, locker.ErrClosed) && u.inexcusable(err):
		u.broken("client %s failed to read %s although etcd is responding: %v", u.client.name, name, err)
	case err == nil && !u.lock(name).hadValue(began, value):
		u.broken("client %s read %s as %q, a value it did not have during the call", u.client.name, name, value)
	}
}

// holder calls Holder and checks that it returns a state that the key had during the call. The
// token is 0 if the lock was free or the call failed. It locks u.mu.
func (u *user) holder(name string) (token int64) {
	c := u.beginCall(context.Background(), "Holder")
	h, err := u.client.Holder(c.ctx, name)
	c.end()
	u.mu.Lock()
	defer u.mu.Unlock()
	l := u.lock(name)
	if errors.As(err, new(locker.LockNotFound)) {
		u.outcomes["Holder: free"]++
		if !l.hadValue(c.began, "") {
			u.broken("client %s: Holder reported that %s is free, but it was held during the whole call", u.client.name, name)
		}
		return 0
	}
	u.count("Holder", err)
	u.checkError(c, "Holder", name, err)
	matches := func(v *version) bool {
		return v.value == h.Value && v.revision == h.Token && v.lease == h.Lease && v.lasted(c.began)
	}
	if err == nil && (h.Name != name || !slices.ContainsFunc(l.versions, matches)) {
		u.broken("client %s: Holder returned %+v, a state that %s did not have during the call", u.client.name, h, name)
	}
	return h.Token
}

// A watcher tracks the values that a Watch call has sent.
type watcher struct {
	lock  *lockState
	began time.Time
	last  string
	any   bool  // last is set
	at    []int // the indexes in lock.values that last may correspond to
}

// watch calls Watch on a lock for a while, and checks the values that it sends.
func (u *user) watch() {
	name, values, quit, returned := u.anyName(), make(chan string), make(chan bool), make(chan error, 1)
	u.mu.Lock()
	l := u.lock(name)
	w := &watcher{lock: l, began: time.Now(), at: []int{len(l.values) - 2}}
	u.mu.Unlock()
	go func() { returned <- u.client.Watch(name, values, quit) }()
	slow := u.rand.IntN(3) == 0
	for end := time.After(upTo(u.rand, 2*u.ttl)); ; {
		select {
		case v := <-values:
			u.saw(w, v)
			if slow {
				time.Sleep(upTo(u.rand, grace))
			}
			continue
		case err := <-returned:
			u.watchFailed(l, err)
			return
		case <-end:
		}
		break
	}
	if !slow {
		u.checkWatcher(w)
	}
	close(quit)
	done := u.within("the end of Watch", u.client, 0)
	<-returned
	done()
}

// saw checks a value from Watch against the lock's history. Values must arrive in order, and the
// same value must not arrive twice in a row. Watch may skip values, but it must report that the
// lock was free between two holders. A restore during the call excuses a value that is out of
// order. It locks u.mu.
func (u *user) saw(w *watcher, value string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.note("client %s sees that %s is %q", u.client.name, w.lock.name, value)
	if w.any && value == w.last {
		u.broken("client %s was told twice that %s is %q", u.client.name, w.lock.name, value)
	}
	var at []int
	for _, from := range w.at {
		for i := from + 1; i < len(w.lock.values); i++ {
			if w.lock.values[i] == value {
				at = append(at, i)
			}
			if w.any && w.last != "" && value != "" && w.lock.values[i] == "" {
				break
			}
		}
	}
	slices.Sort(at)
	if w.at = slices.Compact(at); len(at) == 0 {
		if !u.restoredAt.After(w.began) {
			u.broken("client %s saw %s change to %q from %q, which never happened", u.client.name, w.lock.name, value, w.last)
		}
		w.at = []int{len(w.lock.values) - 2}
	}
	w.last, w.any = value, true
}

// watchFailed checks that Watch or Follow failed only because the client was closed. It applies
// once the simulation has settled, and locks u.mu.
func (u *user) watchFailed(l *lockState, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.note("client %s stops watching %s: %v", u.client.name, l.name, err)
	if err != nil && !errors.Is(err, locker.ErrClosed) && u.inexcusable(err) {
		u.broken("client %s failed to watch %s although etcd is responding: %v", u.client.name, l.name, err)
	}
}

// A follower tracks the holders that a Follow call has reported.
type follower struct {
	lock  *lockState
	began time.Time
	last  locker.Holder // its Token is -1 until the first callback
	token int64         // the highest token reported so far
}

// follow calls Follow on a lock for a while, and checks the holders that it reports.
func (u *user) follow() {
	name, slow, returned := u.anyName(), u.rand.IntN(3) == 0, make(chan error, 1)
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	u.mu.Lock()
	f := &follower{lock: u.lock(name), began: time.Now(), last: locker.Holder{Token: -1}}
	u.mu.Unlock()
	go func() {
		returned <- u.client.Follow(ctx, name, func(h locker.Holder) error {
			u.followed(f, h)
			if slow {
				time.Sleep(grace)
			}
			return nil
		})
	}()
	select {
	case err := <-returned:
		u.watchFailed(f.lock, err)
		return
	case <-time.After(upTo(u.rand, 2*u.ttl)):
	}
	if !slow {
		u.checkFollowed(f)
	}
	cancel()
	done := u.within("the end of Follow", u.client, grace)
	<-returned
	done()
}

// followed checks one callback from Follow. The report must differ from the previous one. A holder
// must have existed during the call and have a higher token than all earlier ones, and a report
// that the lock is free must match a real deletion or free period. A restore during the call
// excuses all of these. It locks u.mu.
func (u *user) followed(f *follower, h locker.Holder) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.note("client %s follows %s: %q with token %d", u.client.name, f.lock.name, h.Value, h.Token)
	released := func(v *version) bool { return v.revision >= f.token && v.next == nil && !v.ended.IsZero() }
	switch {
	case u.restoredAt.After(f.began):
	case h.Token == f.last.Token:
		u.broken("client %s was told twice that %s has token %d", u.client.name, f.lock.name, h.Token)
	case h.Token == 0 && !slices.ContainsFunc(f.lock.versions, released) && (f.token > 0 || !f.lock.wasFree(f.began)):
		u.broken("client %s: Follow reported that %s is free after token %d, but it was held", u.client.name, f.lock.name, f.token)
	case h.Token > 0 && f.lock.version(h.Value, h.Token) == nil:
		u.broken("client %s: Follow reported that %s is %q with token %d, but it never was", u.client.name, f.lock.name, h.Value, h.Token)
	case h.Token > 0 && !f.lock.version(h.Value, h.Token).lasted(f.began):
		u.broken("client %s: Follow reported that %s has token %d, but that holder was gone before the call", u.client.name, f.lock.name, h.Token)
	case h.Token > 0 && h.Token <= f.token:
		u.broken("client %s: Follow reported that %s has token %d after token %d", u.client.name, f.lock.name, h.Token, f.token)
	}
	f.last, f.token = h, max(f.token, h.Token)
}
