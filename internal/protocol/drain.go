package protocol

import (
	"context"
	"time"

	"github.com/PumpkinSeed/locker/internal/holds"
)

// BeginCallback must precede a callback that runs under h; see [holds.Table.BeginCallback]. If it
// returns an error, the callback must not run, and the caller must still unlock h.
func (c *Client) BeginCallback(h *holds.Hold) error {
	begun := c.names.BeginCallback(h)
	if !begun {
		return c.WhyClosed()
	}
	return nil
}

// drain releases each of d's locks once its holder is finished. It waits for callbacks without a
// limit. It waits for other holders until the grace period has passed, Close is called, or the
// program closes its etcd client. It returns the Holds whose locks it has yet to release. d may be
// nil.
func (c *Client) drain(d *holds.Drain, grace time.Duration) []*holds.Hold {
	if d == nil {
		return nil
	}

	ctx, endGrace := context.WithTimeout(c.live, grace)
	defer endGrace()
	c.tasks.Go(func() {
		if c.config.Etcd.AwaitClose(ctx) {
			endGrace() // the leases can no longer be renewed
		}
	})

	graceOver := ctx.Done()
	for {
		unused, working := d.Take()
		if !working {
			return unused
		}
		c.tasks.Go(func() { c.releaseAll(unused) })

		select {
		case <-d.Changed:
		case <-c.closeCalled:
			endGrace()
		case <-graceOver:
			graceOver = nil // it stays closed, and callbacks may take much longer
			d.EndGrace()
		}
	}
}
