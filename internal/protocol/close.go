package protocol

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// maxOneByOne is the longest that Close spends releasing locks individually.
const maxOneByOne = time.Second

// Close releases all locks and revokes the leases, within the client's timeout.
//
// It first releases the locks individually, so that they are handed to their waiters. That phase is
// limited to [maxOneByOne] or half the timeout, whichever is less. Revoking the leases then
// releases the remaining locks.
func (c *Client) Close() error {
	if c.closeFinished.Load() {
		// closeDone may belong to a synctest bubble, and receiving from it outside that bubble is
		// a fatal error.
		return c.closeErr
	}

	first := c.closeCalled.CompareAndSwap(false, true)
	if !first {
		// A sync.Once would wait on a mutex, which stops the clock of a synctest bubble, so the
		// timers of the first call would never fire.
		<-c.closeDone
		return c.closeErr
	}

	defer close(c.closeDone)
	c.closeErr = c.close()
	c.closeFinished.Store(true)
	return c.closeErr
}

// close implements [Client.Close]. It runs only once.
func (c *Client) close() error {
	timeout := time.AfterFunc(c.etcd.Timeout, func() { c.cancelLive(etcd.ErrNoAnswer) })
	defer timeout.Stop()
	c.cancelOpen(holds.ErrClosed)

	leases := c.etcd.Leases() // revoke these even if they are lost from now on

	// Individual releases hand the locks to their waiters. Keep at least half of the timeout for
	// revoking the leases, which releases the rest.
	releaseTime := min(c.etcd.Timeout/2, maxOneByOne)
	releaseDeadline := time.Now().Add(releaseTime)
	c.releaseOneByOne(releaseDeadline)

	// The releases run as tasks. Wait for them until the deadline, and for any remaining tasks
	// after the revocation.
	tasksDone := make(chan struct{})
	go func() {
		defer close(tasksDone)
		c.tasks.Wait()
	}()
	select {
	case <-tasksDone:
	case <-time.After(time.Until(releaseDeadline)):
	}

	err := c.revoke(leases)
	<-tasksDone
	c.etcd.Wait()
	c.cancelLive(holds.ErrClosed)
	return err
}

// releaseOneByOne ends every Hold, and releases the locks in the background. It starts no release
// after the deadline.
func (c *Client) releaseOneByOne(deadline time.Time) {
	ended := c.names.EndAll()

	// Skip the locks that have an owner, which is already releasing them. They are the ones that
	// probably have waiters in other clients.
	ended = slices.DeleteFunc(ended, func(h *holds.Hold) bool { return h.Released != nil })

	c.tasks.Go(func() {
		syncutil.ForEach(ended, maxOperations, func(h *holds.Hold) {
			if time.Now().Before(deadline) {
				c.releaseEnded(c.etcd.Within(c.live), h)
			}
		})
	})
}

// revoke gives up the leases, and revokes them concurrently.
func (c *Client) revoke(leases []*etcd.Lease) error {
	errs := make([]error, len(leases))
	var revoking sync.WaitGroup
	for i, l := range leases {
		l.Lose(holds.ErrClosed)

		// End any locks that were acquired since EndAll, so that their holders are notified before
		// the revocation deletes the keys.
		c.names.LoseAll(l)

		revoking.Go(func() {
			if err := l.Revoke(c.etcd.Within(c.live)); err != nil {
				errs[i] = fmt.Errorf("revoke lease %x: %w", int64(l.ID), err)
			}
		})
	}

	revoking.Wait()
	return errors.Join(errs...)
}
