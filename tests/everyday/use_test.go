package everyday

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// The pause between two polls of etcd starts at minPoll, and may double up to maxPoll.
const (
	minPoll = 50 * time.Millisecond
	maxPoll = time.Second
)

// A use is one execution of a call, in its own goroutine. It pauses at its midpoint, where it holds
// the lock, or waits for or watches the rival's lock, so that a failure can strike it there.
type use struct {
	locker.Client
	name      string // the lock's name
	ctx       context.Context
	cancel    context.CancelFunc
	newClient constructor
	rival     locker.Report   // zero if the call has no rival
	other     locker.Client   // a client that is not under test, and whose network never fails
	settled   <-chan struct{} // the time limit of Contended doesn't start before this is closed

	// afterOutage, if the call sets it, checks what became of its lock when an outage is over. It
	// is valid once done is closed.
	afterOutage func(context.Context) error

	midpoint      chan struct{} // closed by reachMidpoint
	reachMidpoint func()        // may be called more than once
	resumed       chan struct{} // closed when the call may continue from its midpoint
	acquired      atomic.Bool   // the call has acquired a lock, which it must release
	done          chan struct{} // closed when the call has returned
	err           error         // valid once done is closed
}

// newUse returns a use of a lock that no other use shares.
func (t *trial) newUse(c locker.Client) *use {
	u := &use{
		Client:    c,
		name:      t.newName(),
		newClient: t.newClient,
		other:     t.rival,
		settled:   t.settled,
		midpoint:  make(chan struct{}),
		resumed:   make(chan struct{}),
		done:      make(chan struct{}),
	}
	u.ctx, u.cancel = context.WithCancel(t.t.Context())
	u.reachMidpoint = sync.OnceFunc(func() { close(u.midpoint) })
	return u
}

func (u *use) isAtMidpoint() bool { return syncutil.Closed(u.midpoint) }

func (u *use) start(c call) {
	go func() {
		defer close(u.done)
		u.err = c.use(u)
	}()
}

// begin has the rival acquire the lock if the call needs that, and runs the call to its midpoint.
func (t *trial) begin(c, rival locker.Client) (*use, error) {
	u := t.newUse(c)
	ctx, cancel := context.WithTimeout(u.ctx, progress)
	defer cancel()

	hasRival := t.call.rival != nil
	if hasRival {
		u.rival = t.call.rival(ctx, rival, u.name)
		if u.rival.Err != nil {
			return nil, wrap("rival", u.rival.Err)
		}
	}

	u.start(t.call)
	for pause := minPoll; ; pause = min(2*pause, maxPoll) {
		select {
		case <-u.midpoint:
			return u, nil
		case <-u.done:
			return u, u.err
		case <-ctx.Done():
			abortErr := u.abort(progress)
			return nil, errors.Join(fmt.Errorf("the call made no progress within %v", progress), abortErr)
		case <-time.After(pause):
		}

		// A waiting call is blocked inside the library, so only etcd can show its midpoint.
		if hasRival && u.isQueued(ctx, rival) {
			return u, nil
		}
	}
}

// isQueued reports whether etcd shows a waiter for the lock.
func (u *use) isQueued(ctx context.Context, observer locker.Client) bool {
	holders, _ := observer.Holders(ctx, u.name) // the caller tries again after an error
	if len(holders) > 1 {
		return true // a writer that waits for a reader is listed as a second holder
	}
	return len(holders) == 1 && len(holders[0].Waiters) > 0
}

// resume lets the call finish, and returns its error.
func (u *use) resume(within time.Duration) error {
	close(u.resumed)
	select {
	case <-u.done:
		return u.err
	case <-time.After(within):
		abortErr := u.abort(progress)
		return errors.Join(fmt.Errorf("the call did not finish within %v", within), abortErr)
	}
}

// finish has the rival release the lock, and lets the call finish.
func (u *use) finish() error {
	if u.rival.Msg == locker.Success {
		if err := u.rival.Unlock(); err != nil {
			return wrap("rival", err)
		}
	}
	return u.resume(progress)
}

// abort cancels the call's context, and returns an error unless the call returns in time.
func (u *use) abort(within time.Duration) error {
	u.cancel()
	select {
	case <-u.done:
		return nil
	case <-time.After(within):
		return fmt.Errorf("the call did not return within %v after its context was canceled", within)
	}
}

// complete runs the call from start to finish.
func (t *trial) complete(c locker.Client) error {
	u, err := t.begin(c, t.rival)
	if err != nil {
		return err
	}
	return u.finish()
}
