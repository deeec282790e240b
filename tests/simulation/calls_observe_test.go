package simulation

import (
	"context"
	"errors"
	"time"

	"github.com/PumpkinSeed/locker"
)

// read looks up a lock's holder with Holder, Get or Holders, and checks the result.
func (u *user) read() {
	if oneIn(u.rand, 3) {
		u.holder(u.anyName())
		return
	}

	name := u.anyName()
	lookUp := pick(u.rand, u.valueFromGet, u.valueFromHolders)

	began := time.Now()
	done := u.within("a read", u.client, u.timeout)
	value, err := lookUp(name)
	done()

	u.mu.Lock()
	defer u.mu.Unlock()
	if err != nil {
		u.checkObserverError("read", name, err)
		return
	}
	u.checkRead(name, value, began)
}

// valueFromGet returns a lock's value according to Get, or "" if the lock is free.
func (u *user) valueFromGet(name string) (string, error) {
	value, err := u.client.Get(name)
	if errors.As(err, new(locker.LockNotFound)) {
		return value, nil
	}
	return value, err
}

// valueFromHolders returns a lock's value according to Holders, or "" if the lock is free.
func (u *user) valueFromHolders(name string) (string, error) {
	holders, err := u.client.Holders(context.Background(), name)
	for _, h := range holders {
		if h.Name == name {
			return h.Value, err
		}
	}
	return "", err
}

// holder calls Holder and checks the result. The token is 0 if the lock was free or the call
// failed.
func (u *user) holder(name string) (token int64) {
	c := u.beginCall(context.Background(), "Holder")
	h, err := u.client.Holder(c.ctx, name)
	c.end()

	u.mu.Lock()
	defer u.mu.Unlock()
	l := u.lock(name)
	if errors.As(err, new(locker.LockNotFound)) {
		u.outcomes["Holder: free"]++
		u.checkNoHolder(l, c.began)
		return 0
	}

	u.count("Holder", err)
	u.checkError(c, name, err)
	if err == nil {
		u.checkHolder(l, h, c.began)
	}
	return h.Token
}

// A watcher tracks the values that a Watch call has sent. It is guarded by model.mu.
type watcher struct {
	lock      *lockState
	began     time.Time
	last      string
	received  bool  // last is set
	positions []int // the indexes in lock.values that last may correspond to
}

// expectCurrent makes the lock's current value the earliest one that Watch may send next.
func (w *watcher) expectCurrent() {
	current := len(w.lock.values) - 1
	w.positions = []int{current - 1}
}

// watch calls Watch on a lock for a while, and checks the values that it sends.
func (u *user) watch() {
	name := u.anyName()
	values := make(chan string)
	quit := make(chan bool)
	returned := make(chan error, 1)

	u.mu.Lock()
	w := &watcher{lock: u.lock(name), began: time.Now()}
	w.expectCurrent()
	u.mu.Unlock()
	go func() { returned <- u.client.Watch(name, values, quit) }()

	slow := oneIn(u.rand, 3)
	end := time.After(upTo(u.rand, 2*u.ttl))
	for watching := true; watching; {
		select {
		case value := <-values:
			u.saw(w, value)
			if slow {
				time.Sleep(upTo(u.rand, grace))
			}
		case err := <-returned:
			u.checkWatchOutlastsOutage(name, err)
			u.watchFailed(w.lock, err)
			return
		case <-end:
			watching = false
		}
	}
	if !slow {
		u.checkWatchCurrent(w)
	}

	close(quit)
	done := u.within("the end of Watch", u.client, 0)
	<-returned
	done()
}

// saw records and checks a value from Watch.
func (u *user) saw(w *watcher, value string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.note("client %s sees that %s is %q", u.client.name, w.lock.name, value)

	u.checkWatchChanged(w, value)
	w.positions = u.checkWatchOrder(w, value)
	if len(w.positions) == 0 { // start over after a restore or a violation
		w.expectCurrent()
	}

	w.last = value
	w.received = true
}

// watchFailed records and checks the result of a Watch or Follow call that returned by itself.
func (u *user) watchFailed(l *lockState, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.note("client %s stops watching %s: %v", u.client.name, l.name, err)
	u.checkObserverError("watch", l.name, err)
}

// A follower tracks the holders that a Follow call has reported. It is guarded by model.mu.
type follower struct {
	lock  *lockState
	began time.Time
	last  locker.Holder // its Token is -1 until the first callback
	token int64         // the highest token reported so far
}

// follow calls Follow on a lock for a while, and checks the holders that it reports.
func (u *user) follow() {
	name := u.anyName()
	slow := oneIn(u.rand, 3)
	returned := make(chan error, 1)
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
		u.checkFollowCurrent(f)
	}

	cancel()
	done := u.within("the end of Follow", u.client, grace)
	<-returned
	done()
}

// followed records and checks one callback from Follow.
func (u *user) followed(f *follower, h locker.Holder) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.note("client %s follows %s: %q with token %d", u.client.name, f.lock.name, h.Value, h.Token)

	u.checkFollowChange(f, h)
	f.last = h
	f.token = max(f.token, h.Token)
}
