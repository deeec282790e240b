package run

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

const (
	announceInterval = time.Second // between reads of the queue

	// repeatInterval is the longest time between two lines, because CI services kill a job that
	// prints nothing for ten minutes.
	repeatInterval = 5 * time.Minute
)

// An announcer reports what `locker run` or `locker acquire` is waiting for. It is not safe for
// concurrent use.
type announcer struct {
	disabled   bool
	waitingFor string        // the lock or semaphore last announced, until it is acquired
	began      time.Time     // when the current wait began
	retried    time.Time     // when a retry was last announced
	written    chan struct{} // closed once the latest line has been written
}

// say writes a line to standard error, after any earlier ones. It doesn't wait for the write, which
// can block on a stopped terminal or a full pipe.
func (a *announcer) say(text string) {
	earlier := a.written
	written := make(chan struct{})
	a.written = written

	go func() {
		defer close(written)
		if earlier != nil {
			<-earlier
		}
		fmt.Fprintln(os.Stderr, "locker: "+text)
	}()
}

// acquired reports the end of a wait that [announcer.follow] has announced, so that the last line
// in this host's log doesn't name another host as the holder.
func (a *announcer) acquired() {
	if a.waitingFor != "" {
		a.say("acquired " + a.waitingFor + " after " + a.waited())
	}
	a.waitingFor = ""
	a.began = time.Time{}
}

// retrying reports that the wait continues after an error, at most once per repeatInterval.
func (a *announcer) retrying(err error) {
	if !a.disabled && time.Since(a.retried) >= repeatInterval {
		a.retried = time.Now()
		a.say("retrying: " + strings.TrimPrefix(err.Error(), "locker: "))
	}
}

// waited returns how long the wait has lasted.
func (a *announcer) waited() string { return time.Since(a.began).Round(time.Second).String() }

// queuePosition describes this program's position in the queue.
func queuePosition(c *connect.Conn, waiters []keys.Waiter) string {
	ownLeases := c.Etcd.Leases()
	isOwn := func(w keys.Waiter) bool {
		return slices.ContainsFunc(ownLeases, func(l *etcd.Lease) bool { return int64(l.ID) == w.Lease })
	}

	ahead := slices.IndexFunc(waiters, isOwn)
	if ahead == 0 {
		return "next in the queue"
	}
	if ahead < 0 {
		ahead = len(waiters) // this program has no entry, so it will join at the end
	}
	return fmt.Sprintf("%d ahead in the queue", ahead)
}

// follow reports who holds a lock and how many waiters are ahead of this program, until stop is
// called. It names only the first of several readers, and none of a semaphore's holders. slots is
// the semaphore's size, or 0 for a lock.
func (a *announcer) follow(ctx context.Context, c *connect.Conn, name, queue string, slots int) (stop func()) {
	if a.disabled {
		return func() {}
	}

	what := show.Text(name)
	if slots > 0 {
		what = "a slot of " + what
	}
	if a.began.IsZero() { // keep the start time when resuming after an outage
		a.began = time.Now()
	}

	reader := &queueReader{conn: c, queue: queue, semaphore: slots > 0}
	ctx, cancel := context.WithCancel(ctx)
	var following sync.WaitGroup
	following.Go(func() { a.poll(ctx, what, reader) })
	return func() {
		cancel()
		following.Wait()
	}
}

// poll reads the queue until ctx is done. It prints the status whenever it changes, and at least
// once per repeatInterval. The messages refer to the lock or semaphore by the parameter what.
func (a *announcer) poll(ctx context.Context, what string, r *queueReader) {
	ticker := time.NewTicker(announceInterval)
	defer ticker.Stop()

	lastText := ""
	printedAt := time.Now()
	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}

		status := r.read(ctx)
		text := status.String()
		changed := text != "" && text != lastText // an unknown status is no news
		repeatDue := time.Since(printedAt) >= repeatInterval
		if !changed && !repeatDue {
			continue
		}

		line := "waiting for " + what
		if repeatDue {
			line += " for " + a.waited()
		}
		// The expiry of a detached lock changes every second, so it is not part of the comparison
		// and is read only for a line that will be printed.
		status.holder = state.WithExpiry(ctx, r.conn.Etcd, status.holder)
		a.say(line + status.String())

		lastText = text
		printedAt = time.Now()
		a.waitingFor = what // makes a.acquired announce the end of this wait
	}
}

// A queueStatus describes who holds a lock and where this program is in the queue. The zero value
// means that both are unknown, and prints as "".
type queueStatus struct {
	holder   state.Holder // the first one, if there are several
	heldBy   string       // such as ", held by HOST:PID"; empty for a semaphore
	position string       // such as "; next in the queue"
}

func (s queueStatus) String() string { return s.heldBy + s.holder.LeaseNote() + s.position }

// A queueReader reads the queue of a lock or semaphore, and notices handoffs between its reads.
type queueReader struct {
	conn      *connect.Conn
	queue     string
	semaphore bool

	token int64  // the holder's fencing token at the last read
	since string // when the holder acquired the lock, if that was during this wait
}

// read returns the current status, or the zero value if it is unknown.
func (r *queueReader) read(ctx context.Context) queueStatus {
	holders, waiters, err := state.HoldersOf(ctx, r.conn, r.queue)
	if err != nil || len(holders) == 0 || len(waiters) == 0 {
		return queueStatus{} // without a holder or a waiter, there is no wait to describe
	}

	holder := holders[0]
	holderChanged := r.token != 0 && r.token != holder.Token // 0 until a holder has been seen
	// Skip readers, because the next one in the list may have held the lock all along.
	if holderChanged && holder.Mode != state.Reading {
		r.since = time.Now().Format(" since 15:04")
	}
	r.token = holder.Token

	status := queueStatus{holder: holder, position: "; " + queuePosition(r.conn, waiters)}
	if !r.semaphore {
		status.heldBy = ", held by " + holder.String() + r.since
		if len(holders) > 1 {
			status.heldBy += " and other readers"
		}
	}
	return status
}
