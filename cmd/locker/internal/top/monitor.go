package top

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// maxDelay is how far the screen may fall behind before it is marked stale. It leaves a round of
// lease reads a second and a half to finish, so an etcd election that takes longer can mark the
// screen stale until it is over.
const maxDelay = leaseInterval + 1500*time.Millisecond

// stopGrace is how long reads in flight may take to finish when top quits. etcd logs an error for a
// read that is canceled.
const stopGrace = 250 * time.Millisecond

// A monitor follows the selected locks and jobs in etcd. One goroutine calls frame and stop.
type monitor struct {
	updated chan struct{} // signaled after each read, to trigger a redraw
	failed  chan error    // receives an error after which there is nothing to show

	conn        *connect.Conn
	selection   state.Selection
	mirror      *mirror
	leases      leaseTable
	watchGap    chan struct{}         // signaled on each gap in the watch, including when it opens
	firstRows   chan struct{}         // signals that the first rows are on the screen
	movesAtOpen atomic.Int64          // Stats.StreamsMoved when the watch last opened
	readErr     atomic.Pointer[error] // the error from the last read of keys
	stop        func()                // stops the goroutines and waits for them

	// Only frame uses these fields.
	shown    progress  // the progress of the snapshot behind the rows
	caughtUp time.Time // when the rows last matched the mirror
	nextFold time.Time // until then, events don't cause the rows to be rebuilt
}

// startMonitor starts a monitor. The caller must call its stop function.
func startMonitor(conn *connect.Conn, selection state.Selection) *monitor {
	m := &monitor{
		updated:   make(chan struct{}, 1),
		failed:    make(chan error, 1),
		conn:      conn,
		selection: selection,
		mirror:    newMirror(selection),
		watchGap:  make(chan struct{}, 1),
		firstRows: make(chan struct{}, 1),
	}
	m.leases.responded = time.Now() // the first round of lease reads also gets maxDelay

	// Requests have their own context, so that those in flight can finish when the loops stop. etcd
	// logs an error for a canceled read.
	ctx, stopLoops := context.WithCancel(context.Background())
	requestCtx, abortRequests := context.WithCancel(context.Background())

	stopAwaiting := conn.Etcd.Await() // makes the client check that the watch keeps up
	watch := conn.Etcd.Watch(selection.Prefix, etcd.WatchOptions{Prefix: true}, m.handle)

	var loops sync.WaitGroup
	loops.Go(func() { m.readKeys(ctx, requestCtx) })
	loops.Go(func() { m.pollLeases(ctx, requestCtx) })

	m.stop = func() {
		stopLoops()
		watch.Close()
		stopAwaiting()

		grace := time.AfterFunc(stopGrace, abortRequests)
		defer grace.Stop()
		loops.Wait()
		abortRequests()
	}
	return m
}

// probeKey returns a key that a user with permission for the prefix may read.
func (m *monitor) probeKey() string { return m.selection.Prefix + "\x00" }

// fail reports an error that makes top exit, unless one is already pending.
func (m *monitor) fail(err error) {
	select {
	case m.failed <- err:
	default:
	}
}

// handle receives the events of the watch.
func (m *monitor) handle(e etcd.Event) {
	switch {
	case e.Err != nil:
		m.fail(e.Err)
	case e.KV != nil:
		m.mirror.apply(e, time.Now())
	default: // the watch has opened, or may have missed a change while it was open
		opened := e.Opened != 0 // the revision at which the watch opened, if it did
		m.mirror.recordGap(opened)
		if opened {
			// checkHealth treats the watch as disconnected whenever the counter is past this value.
			m.movesAtOpen.Store(m.conn.Etcd.Stats().StreamsMoved)
		}
		syncutil.Notify(m.watchGap) // wakes readKeys for a scan
	}
}

// frame brings v up to date and returns its next frame.
func (m *monitor) frame(v *view, width, height int) string {
	now := time.Now()
	wasLoaded := m.shown.loaded()

	m.updateRows(v, now)
	m.checkHealth(v, now)
	frame := v.frame(width, height, now)

	// Drawing the frame has determined which rows are visible. Their leases are polled first, and
	// the others a few per round.
	m.leases.setIDs(v.visibleLeases(), v.allLeases)
	if !wasLoaded && m.shown.loaded() {
		syncutil.Notify(m.firstRows) // makes pollLeases read their leases immediately
	}
	return frame
}

// updateRows rebuilds the rows of v if the mirror has changed.
func (m *monitor) updateRows(v *view, now time.Time) {
	latest := m.mirror.status()
	if latest.changes == m.shown.changes || !latest.loaded() {
		m.caughtUp = now // checkHealth marks the screen stale if this time gets too old
		return
	}

	// Folding many keys is expensive, so events have to wait. A new scan doesn't, because the
	// screen is marked stale until it is shown.
	rescanned := latest.coveredGaps != m.shown.coveredGaps
	if !rescanned && now.Before(m.nextFold) {
		return
	}

	snap := m.mirror.snapshot()
	v.setRows(fold(snap))
	m.shown = snap.progress
	m.caughtUp = now

	finished := time.Now()
	cooldown := cooldownAfter(time.Since(now), int64(len(snap.KVs)))
	m.nextFold = finished.Add(cooldown)
}

// checkHealth updates v with the lease lifetimes, and with whether its rows may be out of date.
func (m *monitor) checkHealth(v *view, now time.Time) {
	lifetimes, responded, err := m.leases.load()
	if err == nil && now.Sub(responded) > maxDelay {
		err = etcd.ErrNoAnswer // a round of lease reads is overdue, but has not failed yet
	}
	if err != nil {
		lifetimes = nil // "2s ago" would no longer be true
	} else if readErr := m.readErr.Load(); readErr != nil {
		err = *readErr
	}
	v.lifetimes = lifetimes

	switch {
	case err != nil:
		v.staleReason = describe(err)
	case m.conn.Etcd.Stats().StreamsMoved != m.movesAtOpen.Load():
		// The watch has left the stream on which it opened, and has not reopened yet.
		v.staleReason = "the watch is disconnected"
	case m.mirror.status().gaps > m.shown.coveredGaps:
		v.staleReason = "reloading the keys"
	case now.Sub(m.caughtUp) > maxDelay:
		v.staleReason = "catching up on changes"
	default:
		v.staleReason = ""
	}

	// The status line counts "STALE for" from this time, so even a view that has never been current
	// needs one.
	if v.staleReason == "" || v.lastCurrent.IsZero() {
		v.lastCurrent = responded
	}
}

// describe returns the reason for the status line when a request has failed.
func describe(err error) string {
	unresponsive := errors.Is(err, etcd.ErrNoAnswer) || etcd.Classify(err).Transient
	lastAttempt := etcd.LastAttempt(err)

	switch {
	case unresponsive && lastAttempt != nil:
		return "etcd is not responding: " + show.Text(lastAttempt.Error())
	case unresponsive:
		return "etcd is not responding"
	case lastAttempt != nil:
		return "read failed: " + show.Text(lastAttempt.Error())
	default:
		return "read failed: " + show.Text(err.Error())
	}
}
