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
		select {
		case <-contended:
		case <-u.settled:
		}
		select {
		case <-contended:
		case <-time.After(notice):
			return fmt.Errorf("Contended was not closed within %v after the waiter had queued", notice)
		}
		if err := r.Unlock(); err != nil {
			return err
		}
		next := <-turn
		return wrap("waiter", cmp.Or(next.Err, next.Unlock()))
	}
}

// enqueue has the other client wait for the lock. It returns once etcd shows the waiter or queued,
// which may be nil, is closed. turn receives the waiter's result.
func (u *use) enqueue(waiter acquire, queued <-chan struct{}) (turn <-chan locker.Report, err error) {
	result := make(chan locker.Report, 1)
	go func() { result <- waiter(u.ctx, u.other, u.name) }()
	for pause := 20 * time.Millisecond; ; pause = min(2*pause, 200*time.Millisecond) {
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
	// Each case starts waiting for an event, and returns a function that causes it and blocks until
	// the client has noticed.
	cases := map[string]func(w *world, c locker.Client, name string) (cause func()){
		"Contended": func(w *world, c locker.Client, name string) func() {
			contended := c.TryLock(w.t.Context(), name, ours).Contended()
			return func() {
				ctx, cancel := syncutil.Until(w.t.Context(), contended, func() error { return nil })
				defer cancel()
				w.rival.LockWait(ctx, name, theirs, nil)
				assert.True(w.t, syncutil.Closed(contended))
			}
		},
		"LockWait": func(w *world, c locker.Client, name string) func() {
			held, turn := w.rival.TryLock(w.t.Context(), name, theirs), make(chan locker.Report, 1)
			go func() { turn <- c.LockWait(w.t.Context(), name, ours, nil) }()
			return func() {
				assert.NoError(w.t, held.Unlock())
				assert.NoError(w.t, (<-turn).Err)
			}
		},
	}
	for name, wait := range cases {
		for failure, fail := range map[string]func(*world, int) func(){"frozen": freeze, "partitioned": isolate} {
			t.Run(name+"/"+failure, func(t *testing.T) {
				simnet.Run(t, func(t *testing.T) {
					w := newWorld(t, newVirtualCluster(t, situation{}), anonymous)
					w.rival = w.connectRival(bystanders, time.Minute)
					var causes []func()
					for range 100 {
						causes = append(causes, wait(w, w.connectRival(subjects, time.Minute), w.newName()))
						time.Sleep(25 * time.Millisecond)
					}
					defer fail(w, w.follower())()

					began, delays := time.Now(), make([]time.Duration, len(causes))
					var all sync.WaitGroup
					for i, cause := range causes {
						all.Go(func() {
							cause()
							delays[i] = time.Since(began)
						})
					}
					all.Wait()
					t.Logf("longest delay: %v", slices.Max(delays))
					require.Greater(t, slices.Max(delays), time.Second, "no watch was on the failed member")
					require.LessOrEqual(t, slices.Max(delays), staleWatch)
				})
			})
		}
	}
}
