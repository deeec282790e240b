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

// held is the set of locks that one `locker run` holds.
type held struct {
	*connect.Conn
	reports []locker.Report      // in acquisition order
	tokens  []int64              // in command-line order
	lost    context.Context      // canceled when any of the locks is no longer held
	cancels []context.CancelFunc // cancel the contexts that lost derives from, one per lock
	job     job.Job              // read while holding the lock, if the run has a tick

	// These fields control the cleanup; see runCleanup.
	signals        <-chan os.Signal // signals that this program receives after the wait
	hurry          bool             // a signal killed the command or asked this program to exit
	cleanupExpired chan struct{}    // closed cleanupTimeout after runCleanup first sees hurry
	failed         bool             // the run has failed with an error that will be printed
}

// heldVariable lists the locks, slots, and read and write locks that a command's callers hold, as
// TOKEN:KEY entries with URL-escaped keys. A nested `locker run` uses it to detect that waiting
// would deadlock.
const heldVariable = "LOCKER_HELD"

// heldEntry formats one entry of [heldVariable].
func heldEntry(token int64, key string) string {
	return fmt.Sprintf("%d:%s", token, url.QueryEscape(key))
}

// environment returns the command's environment.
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

// cleanupTimeout bounds the total time that [runCleanup] waits after a signal. Together with the
// time allowed for processes that the command leaves behind, it lets `locker run` exit within 5 s,
// well before `docker stop` kills it at 10 s.
const cleanupTimeout = 3 * time.Second

// runCleanup calls f, one of the cleanup steps of a run, and reports whether f returned. After a signal,
// all steps together get cleanupTimeout. If that expires, f is left running until the process
// exits.
func runCleanup[T any](h *held, f func() T) (result T, ended bool) {
	results := make(chan T, 1)
	go func() { results <- f() }()
	for {
		if h.hurry && h.cleanupExpired == nil {
			over := make(chan struct{})
			time.AfterFunc(cleanupTimeout, func() { close(over) })
			h.cleanupExpired = over
		}
		select {
		case result = <-results:
			return result, true
		case <-h.cleanupExpired:
			return result, false
		case s := <-h.signals:
			h.hurry = h.hurry || exit.Urgent(s, false)
		}
	}
}

// releaseAll releases all locks, and returns an error if one had already been lost. If etcd doesn't
// respond, the locks are released when their lease expires.
func (h *held) releaseAll() (lost error) {
	type result struct{ lost, releaseErr error }
	r, ended := runCleanup(h, func() (r result) {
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
	for _, forget := range slices.Backward(h.cancels) {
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
