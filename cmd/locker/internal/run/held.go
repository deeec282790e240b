package run

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
)

// held has the locks of one run.
type held struct {
	*connect.Conn
	reports []locker.Report // in the order in which they were taken
	tokens  []int64         // in the order of the command line
	lost    context.Context // ends when one of them is not held any more
	forget  []context.CancelFunc
	job     job.Job          // read under the lock, if the run has a tick
	signals <-chan os.Signal // for this program, after the wait
	hurry   bool             // a signal has ended the command, or asks this program to end
	over    chan struct{}    // closed when the time that hurry leaves is over; see atEnd
	failed  bool             // the run ends with an error that is printed
}

// heldVariable has the locks, slots, readers and writers that the callers of a command hold, as
// TOKEN:KEY with the key escaped as in a URL. So a nested `locker run` finds the lock that it would
// wait for in vain.
const heldVariable = "LOCKER_HELD"

func heldEntry(token int64, key string) string {
	return fmt.Sprintf("%d:%s", token, url.QueryEscape(key))
}

// environment returns the environment of the command.
func (h *held) environment(o Options) []string {
	all := strings.Fields(os.Getenv(heldVariable))
	for _, r := range h.reports {
		guard := r.Guard()
		all = append(all, heldEntry(r.Token, string(guard.KeyBytes())))
	}
	env := append(os.Environ(), "LOCKER_NAME="+strings.Join(o.names, " "), "LOCKER_TOKEN="+strings.Trim(fmt.Sprint(h.tokens), "[]"),
		heldVariable+"="+strings.Join(all, " "))
	if o.slots > 0 {
		env = append(env, fmt.Sprintf("LOCKER_SLOT=%d", h.reports[0].Slot))
	}
	return env
}

// remaining returns how long all locks are certain to be held.
func (h *held) remaining() time.Duration {
	least := time.Duration(math.MaxInt64)
	for _, r := range h.reports {
		least = min(least, r.Remaining())
	}
	return least
}

// releasing bounds what atEnd does after a signal. With the time for what a command leaves behind,
// a run ends within 5 s then: `docker stop` kills after 10 s.
const cleanupTimeout = 3 * time.Second

// atEnd calls f, a part of the end of a run, and reports whether f has ended. After a signal, all
// parts together have the time of releasing. Then the process ends, and f with it.
func atEnd[T any](h *held, f func() T) (result T, ended bool) {
	results := make(chan T, 1)
	go func() { results <- f() }()
	for {
		if h.hurry && h.over == nil {
			over := make(chan struct{})
			time.AfterFunc(cleanupTimeout, func() { close(over) })
			h.over = over
		}
		select {
		case result = <-results:
			return result, true
		case <-h.over:
			return result, false
		case s := <-h.signals:
			h.hurry = h.hurry || exit.Urgent(s, false)
		}
	}
}

// releaseAll releases all locks. Its error says that one was lost before. If etcd does not answer,
// the locks come free with their lease.
func (h *held) releaseAll() (lost error) {
	type result struct{ lost, releaseErr error }
	r, ended := atEnd(h, func() (r result) {
		r.lost, r.releaseErr = h.release()
		return r
	})
	if !ended {
		r.releaseErr = errors.New("etcd is not responding")
	}
	if r.lost == nil && r.releaseErr != nil && len(h.reports) > 0 && !h.failed {
		fmt.Fprintln(os.Stderr, "locker: release failed, so the locks stay held until their lease expires:", strings.TrimPrefix(r.releaseErr.Error(), "locker: "))
	}
	return r.lost
}

func (h *held) release() (lost, releaseErr error) {
	for _, forget := range slices.Backward(h.forget) {
		forget()
	}
	for _, r := range slices.Backward(h.reports) {
		err := r.Unlock()
		if errors.Is(err, locker.ErrLost) {
			lost = err
		} else if err != nil {
			releaseErr = err
			break // Close releases the others
		}
	}
	return lost, cmp.Or(h.Close(), releaseErr)
}
