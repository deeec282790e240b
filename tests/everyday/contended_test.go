package everyday

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/simnet"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// yieldTo returns a call that holds a lock until Contended reports another client's waiter, and
// then releases it to that waiter. The watch starts before the midpoint, so a failure can strike
// the member that serves it.
func yieldTo(waiter acquire, try func(u *use) locker.Report) func(u *use) error {
	return func(u *use) error {
		r := try(u)
		contended := r.Contended()
		if err := u.keep(r); err != nil {
			return errors.Join(err, r.Unlock())
		}
		if syncutil.Closed(contended) {
			return errors.New("Contended was closed without a waiter")
		}

		turn, err := u.enqueue(waiter, contended)
		if err != nil {
			return err
		}
		if err := u.awaitSignal(contended); err != nil {
			return err
		}

		if err := r.Unlock(); err != nil {
			return err
		}
		next := <-turn
		return wrap("waiter", cmp.Or(next.Err, next.Unlock()))
	}
}

// awaitSignal expects contended to be closed within [notice] after the failover, if any, is over.
//
// Guarantee: Contended signals a waiter, at worst a few seconds late after a member has failed.
func (u *use) awaitSignal(contended <-chan struct{}) error {
	select {
	case <-contended:
	case <-u.settled:
	}

	select {
	case <-contended:
		return nil
	case <-time.After(notice):
		return fmt.Errorf("Contended was not closed within %v after the waiter had queued", notice)
	}
}

// enqueue has the other client wait for the lock. It returns once etcd shows the waiter or queued,
// which may be nil, is closed. turn receives the waiter's result.
func (u *use) enqueue(waiter acquire, queued <-chan struct{}) (turn <-chan locker.Report, err error) {
	result := make(chan locker.Report, 1)
	go func() { result <- waiter(u.ctx, u.other, u.name) }()

	const minPause, maxPause = 20 * ms, 200 * ms
	for pause := minPause; ; pause = min(2*pause, maxPause) {
		select {
		case <-queued:
			return result, nil
		case r := <-result:
			return nil, wrap("waiter", cmp.Or(r.Err, errors.New("acquired a lock that is already held")))
		case <-u.ctx.Done():
			return nil, context.Cause(u.ctx)
		case <-time.After(pause):
		}

		if u.isQueued(u.ctx, u.other) {
			return result, nil
		}
	}
}

// An idle client gets no sign that the member serving its watches has failed until it next reads
// etcd's revision. TestStaleWatch checks the resulting delay against the limit in docs/limits.md,
// at every phase of that cycle. The matrix reaches this case only when a failure strikes within
// the few milliseconds between the start of a watch and its event.
func TestStaleWatch(t *testing.T) {
	cases := map[string]watcher{"Contended": watchForWaiter, "LockWait": watchForRelease}
	for name, watch := range cases {
		for failure, fail := range map[string]memberFailure{"frozen": freeze, "partitioned": isolate} {
			t.Run(name+"/"+failure, func(t *testing.T) {
				simnet.Run(t, func(t *testing.T) { testStaleWatch(t, watch, fail) })
			})
		}
	}
}

func testStaleWatch(t *testing.T, watch watcher, fail memberFailure) {
	w := newWorld(t, newVirtualCluster(t, situation{}), anonymous)
	w.rival = w.connectRival(bystanders, time.Minute)

	var causes []func()
	for range 100 {
		c := w.connectRival(subjects, time.Minute)
		cause := watch(w, c, w.newName())
		causes = append(causes, cause)
		time.Sleep(25 * time.Millisecond) // puts each client at another phase
	}

	repair := fail(w, w.follower())
	defer repair()

	began := time.Now()
	delays := make([]time.Duration, len(causes))
	var all sync.WaitGroup
	for i, cause := range causes {
		all.Go(func() {
			cause()
			delays[i] = time.Since(began)
		})
	}
	all.Wait()

	longest := slices.Max(delays)
	t.Logf("longest delay: %v", longest)
	require.Greater(t, longest, time.Second, "no watch was on the failed member")
	require.LessOrEqual(t, longest, staleWatch)
}

// A watcher has a client start waiting for an event. It returns a function that causes the event,
// and blocks until the client has noticed.
type watcher func(w *world, c locker.Client, name string) (cause func())

func watchForWaiter(w *world, c locker.Client, name string) (cause func()) {
	held := c.TryLock(w.t.Context(), name, ours)
	contended := held.Contended()

	return func() {
		ctx, cancel := syncutil.Until(w.t.Context(), contended, func() error { return nil })
		defer cancel()
		w.rival.LockWait(ctx, name, theirs, nil)
		assert.True(w.t, syncutil.Closed(contended))
	}
}

func watchForRelease(w *world, c locker.Client, name string) (cause func()) {
	held := w.rival.TryLock(w.t.Context(), name, theirs)
	turn := make(chan locker.Report, 1)
	go func() { turn <- c.LockWait(w.t.Context(), name, ours, nil) }()

	return func() {
		assert.NoError(w.t, held.Unlock())
		next := <-turn
		assert.NoError(w.t, next.Err)
	}
}
