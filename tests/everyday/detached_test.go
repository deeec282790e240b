package everyday

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/PumpkinSeed/locker"
)

// detachedTTL is longer than any trial, so that expiry can't hide a lock or a lease that was left.
const detachedTTL = 10 * time.Minute

// detached acquires and detaches a lock. The Report has only the new token and the error.
func detached(ctx context.Context, c locker.Client, name string) locker.Report {
	r := lock(ctx, c, name)
	if r.Err != nil {
		return r
	}
	token, err := r.Detach(ctx, detachedTTL)
	return locker.Report{Token: token, Err: err}
}

// detach detaches a lock after the midpoint, and has the other client release it.
func detach(u *use) error {
	r := u.TryLock(u.ctx, u.name, ours)
	if err := u.keep(r); err != nil {
		if r.Msg == locker.Success {
			detachInOutage(u, r)
		}
		return err
	}

	token, err := r.Detach(u.ctx, detachedTTL)
	switch {
	case err != nil:
		return err
	case token <= r.Token:
		return fmt.Errorf("token %d after token %d", token, r.Token)
	case !errors.Is(r.Cause(), locker.ErrReleased):
		return fmt.Errorf("the Report's cause is %v, want ErrReleased", r.Cause())
	}
	return wrap("other client", u.other.Release(u.ctx, u.name, token))
}

// detachInOutage expects Detach to fail, and the lock to be released once etcd is back, even if the
// requests arrive late.
func detachInOutage(u *use, r locker.Report) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(u.ctx), outageDeadline)
	defer cancel()

	began := time.Now()
	_, err := r.Detach(ctx, detachedTTL)
	took := time.Since(began)

	u.afterOutage = func(ctx context.Context) error {
		switch {
		case err == nil:
			return errors.New("Detach succeeded without etcd")
		case took > outageDeadline+prompt:
			return fmt.Errorf("Detach took %v despite its context", took)
		}

		next := lock(ctx, u.other, u.name)
		return wrap("after a failed Detach", cmp.Or(next.Err, next.Unlock()))
	}
}

// closeAfterDetach expects a detached lock to survive both its client and the situation.
func closeAfterDetach(u *use) error {
	c, err := u.newClient(context.Background())
	if err != nil {
		return err
	}

	r := detached(u.ctx, c, u.name)
	closeErr := c.Close()
	if err := errors.Join(r.Err, closeErr); err != nil {
		return err
	}

	u.afterOutage = func(ctx context.Context) error { return u.other.Release(ctx, u.name, r.Token) }
	if err := u.pause(); err != nil {
		return err
	}
	return u.other.Release(u.ctx, u.name, r.Token)
}

// extend extends the rival's detached lock before and after the midpoint, and tries a stale token.
func extend(u *use) error {
	u.afterOutage = u.extendOnce
	if err := u.extendOnce(u.ctx); err != nil {
		return err
	}
	if err := u.pause(); err != nil {
		return err
	}
	if err := u.extendOnce(u.ctx); err != nil {
		return err
	}

	token := u.rival.Token
	_, staleErr := u.Extend(u.ctx, u.name, token-1)
	releaseErr := u.other.Release(u.ctx, u.name, token)
	return errors.Join(wantLost(staleErr), wrap("other client", releaseErr))
}

// extendOnce extends the rival's detached lock.
//
// Guarantee: Extend restarts the TTL, and returns its end less a safety margin of a tenth.
func (u *use) extendOnce(ctx context.Context) error {
	began := time.Now()
	until, err := u.Extend(ctx, u.name, u.rival.Token)
	if err != nil {
		return err
	}

	earliest := began.Add(detachedTTL * 9 / 10)
	latest := time.Now().Add(detachedTTL)
	if until.Before(earliest) || until.After(latest) {
		return fmt.Errorf("a TTL of %v was extended by %v", detachedTTL, until.Sub(began))
	}
	return nil
}

// release releases the rival's detached lock to a waiter, and then tries the stale token.
func release(u *use) error {
	token := u.rival.Token
	if token == 0 {
		// A call that starts during an outage has no rival.
		return u.Release(u.ctx, u.name, 1 /* any token */)
	}

	u.afterOutage = func(ctx context.Context) error { return u.Release(ctx, u.name, token) }
	if err := u.pause(); err != nil {
		return err
	}

	turn, err := u.enqueue(lock, nil /* only poll */)
	if err != nil {
		return err
	}
	successor, err := u.handOff(token)
	if err != nil {
		return err
	}
	next := <-turn
	if next.Err != nil {
		return wrap("waiter", next.Err)
	}

	staleErr := u.Release(u.ctx, u.name, token)
	unlockErr := next.Unlock()
	return errors.Join(want(successor.Token, next.Token), wantLost(staleErr), wrap("waiter", unlockErr))
}

// handOff releases a detached lock while the other client follows it, and returns the next holder.
//
// Guarantee: a release hands the lock to the first waiter, so the lock is never free in between.
func (u *use) handOff(token int64) (successor locker.Holder, err error) {
	errChanged := errors.New("the holder has changed")
	released := false
	err = u.other.Follow(u.ctx, u.name, func(h locker.Holder) error {
		if h.Token != token {
			successor = h
			return errChanged
		}
		if released {
			return nil
		}
		released = true
		return u.Release(u.ctx, u.name, token)
	})

	switch {
	case !errors.Is(err, errChanged):
		return locker.Holder{}, err
	case !released:
		return locker.Holder{}, errors.New("the lock changed before Release")
	case successor.Token == 0:
		return locker.Holder{}, errors.New("Release freed the lock instead of handing it to the waiter")
	}
	return successor, nil
}

func wantLost(err error) error {
	if !errors.Is(err, locker.ErrLost) {
		return fmt.Errorf("a stale token gave %v, want ErrLost", err)
	}
	return nil
}
