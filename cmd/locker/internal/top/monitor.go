package top

import (
	"cmp"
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
func startMonitor(c *connect.Conn, s state.Selection) *monitor {
	m := &monitor{
		updated: make(chan struct{}, 1), failed: make(chan error, 1),
		watchGap: make(chan struct{}, 1), firstRows: make(chan struct{}, 1),
		conn: c, selection: s, mirror: newMirror(s),
	}
	m.leases.responded = time.Now()
	ctx, cancel := context.WithCancel(context.Background())
	requests, abort := context.WithCancel(context.Background())
	done := c.Etcd.Await()
	watch := c.Etcd.Watch(s.Prefix, etcd.WatchOptions{Prefix: true}, m.handle)
	var running sync.WaitGroup
	running.Go(func() { m.readKeys(ctx, requests) })
	running.Go(func() { m.pollLeases(ctx, requests) })
	m.stop = func() {
		cancel()
		watch.Close()
		done()
		defer time.AfterFunc(stopGrace, abort).Stop()
		running.Wait()
		abort()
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
	default:
		m.mirror.recordGap(e.Opened != 0)
		if e.Opened != 0 {
			m.movesAtOpen.Store(m.conn.Etcd.Stats().StreamsMoved)
		}
		syncutil.Notify(m.watchGap)
	}
}

// frame brings v up to date and returns its next frame.
func (m *monitor) frame(v *view, width, height int) string {
	now, wasLoaded := time.Now(), m.shown.loaded()
	switch p := m.mirror.status(); {
	case p.changes == m.shown.changes || !p.loaded():
		m.caughtUp = now
	case p.covered != m.shown.covered || !now.Before(m.nextFold):
		s := m.mirror.snapshot()
		v.setRows(fold(s))
		m.shown, m.caughtUp = s.progress, now
		m.nextFold = time.Now().Add(restAfter(time.Since(now), int64(len(s.KVs))))
	}
	m.checkHealth(v, now)
	frame := v.frame(width, height, now)
	m.leases.want(v.visibleLeases(), v.allLeases)
	if !wasLoaded && m.shown.loaded() {
		syncutil.Notify(m.firstRows)
	}
	return frame
}

// checkHealth updates v with the lease lifetimes, and with whether its rows may be out of date.
func (m *monitor) checkHealth(v *view, now time.Time) {
	lifetimes, responded, err := m.leases.load()
	if err == nil && now.Sub(responded) > maxDelay {
		err = etcd.ErrNoAnswer
	}
	if err != nil {
		lifetimes = nil // "2s ago" would no longer be true
	} else if readErr := m.readErr.Load(); readErr != nil {
		err = *readErr
	}
	v.lifetimes, v.stale = lifetimes, ""
	switch {
	case err != nil:
		v.stale = describe(err)
	case m.conn.Etcd.Stats().StreamsMoved != m.movesAtOpen.Load():
		v.stale = "the watch is disconnected"
	case m.mirror.status().gaps > m.shown.covered:
		v.stale = "reloading the keys"
	case now.Sub(m.caughtUp) > maxDelay:
		v.stale = "catching up on changes"
	}
	if v.stale == "" || v.confirmed.IsZero() {
		v.confirmed = responded
	}
}

// describe returns the reason for the status line when a request has failed.
func describe(err error) string {
	if !errors.Is(err, etcd.ErrNoAnswer) && !etcd.Classify(err).Transient {
		return "read failed: " + show.Text(cmp.Or(etcd.LastAttempt(err), err).Error())
	}
	if last := etcd.LastAttempt(err); last != nil {
		return "etcd is not responding: " + show.Text(last.Error())
	}
	return "etcd is not responding"
}
