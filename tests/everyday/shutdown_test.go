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

// stopTime is how long a callback keeps working after its midpoint, although its client is closing.
const stopTime = 100 * time.Millisecond

// closeDuringDo calls Close while a callback is running. A paused call outlasts Close's time limit.
//
// Guarantee: Close returns on time, and with an error if a callback is still running.
func closeDuringDo(u *use) error {
	closed := make(chan error, 1)
	began := false
	err := u.doWhileClosing(func(c locker.Client, _ context.CancelFunc, stopped <-chan struct{}) {
		began = true
		go func() { closed <- closeUnderCallback(c, stopped) }()
	})

	if !began {
		return err
	}
	return errors.Join(err, <-closed)
}

// closeUnderCallback calls Close while a callback is running, until stopped is closed.
func closeUnderCallback(c locker.Client, stopped <-chan struct{}) error {
	began := time.Now()
	err := c.Close()

	switch took := time.Since(began); {
	case took > timeout+prompt:
		return fmt.Errorf("Close took %v", took)
	case err == nil && !syncutil.Closed(stopped):
		return errors.New("Close succeeded although a callback is running")
	}
	return nil // doWhileClosing checks the final result
}

// cancelDuringDo cancels the constructor's context while a callback is running, as a signal does.
func cancelDuringDo(u *use) error {
	return u.doWhileClosing(func(_ locker.Client, cancel context.CancelFunc, _ <-chan struct{}) { cancel() })
}

// A shutdown starts to close a client, whose context cancel cancels. stopped is closed when the
// client's callback returns.
type shutdown func(c locker.Client, cancel context.CancelFunc, stopped <-chan struct{})

// doWhileClosing calls Do on a new client. Its callback lets another client queue for the lock, and
// starts the shutdown before the midpoint, so that a failure strikes a client that is closing.
//
// Guarantee: a closing client keeps a callback's lock until the callback returns, and Do returns
// only after the lock has been released.
func (u *use) doWhileClosing(shutDown shutdown) (err error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	c, err := u.newClient(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, closeInTime(c)) }()

	var turn <-chan locker.Report
	var token int64
	var workErr error
	stopped := make(chan struct{})
	err = c.Do(u.ctx, u.name, ours, func(ctx context.Context, t int64) error {
		defer close(stopped)
		token = t
		turn, workErr = u.enqueue(lock, nil /* only poll */)
		if workErr != nil {
			return nil
		}

		shutDown(c, cancel, stopped)
		<-ctx.Done()
		workErr = u.stopAhead(turn)
		return nil
	})
	if workErr != nil || !errors.Is(err, locker.ErrClosed) {
		return cmp.Or(workErr, err, errors.New("Do did not return ErrClosed"))
	}

	if h, _ := u.other.Holder(u.ctx, u.name); h.Token == token {
		return errors.New("Do returned before the lock was released")
	}
	next := <-turn
	return wrap("waiter", cmp.Or(next.Err, next.Unlock()))
}

// stopAhead finishes a callback's work, during which the waiter must not get its turn.
func (u *use) stopAhead(turn <-chan locker.Report) error {
	if err := u.work(u.ctx, 0); err != nil {
		return err
	}

	select {
	case next := <-turn:
		return wrap("waiter", cmp.Or(next.Err, errors.New("acquired the lock while the callback was running")))
	case <-time.After(stopTime):
		return nil
	}
}
