package everyday

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/PumpkinSeed/locker"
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
		case <-time.After(u.notice):
			return fmt.Errorf("Contended was not closed within %v after the waiter had queued", u.notice)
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
