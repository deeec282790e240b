package run

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

const (
	announceInterval = time.Second     // between two reads of the queue
	repeatInterval   = 5 * time.Minute // between two lines: CI services end a job that is silent for ten minutes
)

// An announcer says what a run waits for, on a terminal or with -verbose. Its methods say, follow
// and acquired are called by one goroutine at a time.
type announcer struct {
	disabled bool
	waiting  string        // the lock or semaphore that a line has named, and that is not held yet
	began    time.Time     // when the wait for it began
	written  chan struct{} // closed when the last line is written
}

// say writes a line after the earlier ones. It does not wait for that: a terminal may be stopped,
// and a pipe full.
func (a *announcer) say(text string) {
	earlier, written := a.written, make(chan struct{})
	a.written = written
	go func() {
		defer close(written)
		if earlier != nil {
			<-earlier
		}
		fmt.Fprintln(os.Stderr, "locker: "+text)
	}()
}

// acquired ends what follow has said. Otherwise the last line in the log of a host would name
// another host as the holder.
func (a *announcer) acquired() {
	if a.waiting != "" {
		a.say("acquired " + a.waiting + " after " + a.waited())
	}
	a.waiting, a.began = "", time.Time{}
}

// waited returns how long the wait has lasted.
func (a *announcer) waited() string { return time.Since(a.began).Round(time.Second).String() }

// place says how many clients will get a lock before this program.
func place(c *connect.Conn, waiters []keys.Waiter) string {
	own := c.Etcd.Leases()
	before := slices.IndexFunc(waiters, func(w keys.Waiter) bool {
		return slices.ContainsFunc(own, func(l *etcd.Lease) bool { return int64(l.ID) == w.Lease })
	})
	switch before {
	case 0:
		return "next in the queue"
	case -1:
		before = len(waiters)
	}
	return fmt.Sprintf("%d ahead in the queue", before)
}

// follow says who holds a lock, and how many clients are before this program in the queue, until
// stop is called. Of several readers it names the first. slots is 0 for a lock. For a semaphore
// follow does not name the holders.
func (a *announcer) follow(ctx context.Context, c *connect.Conn, name, queue string, slots int) (stop func()) {
	if a.disabled {
		return func() {}
	}
	what := show.Text(name)
	if slots > 0 {
		what = "a slot of " + what
	}
	if a.began.IsZero() { // otherwise an outage has interrupted the wait
		a.began = time.Now()
	}
	ctx, cancel := context.WithCancel(ctx)
	var following sync.WaitGroup
	following.Go(func() {
		ticks := time.NewTicker(announceInterval)
		defer ticks.Stop()
		var since string // when the holder has acquired the lock, if that was during this wait
		var token int64
		said := time.Now()
		for last := ""; ; {
			select {
			case <-ticks.C:
			case <-ctx.Done():
				return
			}
			var h state.Holder
			var holder, rest string // empty if nothing is known
			holders, waiters, err := state.HoldersOf(ctx, c, queue)
			if err == nil && len(holders) > 0 && len(waiters) > 0 {
				h = holders[0]
				if token != 0 && token != h.Token && h.Mode != state.Reading { // the next reader has begun long ago
					since = time.Now().Format(" since 15:04")
				}
				token = h.Token
				if slots == 0 {
					holder = ", held by " + h.String() + since
				}
				if len(holders) > 1 && slots == 0 {
					holder += " and other readers"
				}
				rest = "; " + place(c, waiters)
			}
			// The expiry of a detached lock changes every second, so it is not part of the
			// comparison and is read only for a line that will be printed.
			text, waited := holder+h.LeaseNote()+rest, ""
			if time.Since(said) >= repeatInterval {
				waited = " for " + a.waited()
			} else if text == "" || text == last {
				continue
			}
			a.say("waiting for " + what + waited + holder + state.WithExpiry(ctx, c.Etcd, h).LeaseNote() + rest)
			last, said, a.waiting = text, time.Now(), what
		}
	})
	return func() {
		cancel()
		following.Wait()
	}
}
