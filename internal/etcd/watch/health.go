package watch

import (
	"runtime"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/member"
	"github.com/PumpkinSeed/locker/internal/etcd/retry"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const (
	tick = 100 * time.Millisecond // the interval between health checks of a stream

	// maxSilence is how long the stream's member may take to respond before the response is
	// overdue. On a slow network, the client waits longer.
	maxSilence = 400 * time.Millisecond

	// maxLag is how long the member may lag behind the cluster before the client requests a
	// progress notification. With this value and maxSilence, the client leaves an unresponsive or
	// lagging member within a second of learning of a new revision.
	maxLag = 400 * time.Millisecond

	// progressInterval is how often the client repeats that request once the member is overdue.
	// Until then, it asks on every tick. The interval must be a multiple of tick.
	progressInterval = 400 * time.Millisecond

	// maxIdle is how long a stream stays open without any watch.
	maxIdle = 400 * time.Millisecond

	// maxLate is how long the consumers can afford to wait for an overdue response.
	maxLate = 4 * time.Second

	// maxOpening is how long a stream may take to open, for example because it needs a login,
	// before the consumers reread their keys.
	maxOpening = 3 * time.Second

	// readInterval is how often the client reads a key to learn etcd's revision while callers are
	// waiting. A busy client also learns the revision from its other requests.
	readInterval = 2500 * time.Millisecond

	// rereadAfter is the number of read intervals (one minute in total) after which all consumers
	// reread their keys, because some etcd versions have dropped events.
	rereadAfter = 24

	// readTimeout limits the reads that the Watcher sends itself.
	readTimeout = 4 * time.Second
)

// supervise abandons the stream when it has no watches, or when there is evidence that another
// stream would do better.
func (s *stream) supervise() {
	var watchdog *member.Watchdog // non-nil while a response is overdue
	stopWatchdog := func() {
		if watchdog != nil {
			watchdog.Stop()
			watchdog = nil
		}
	}
	defer stopWatchdog()

	for s.ctx.Err() == nil {
		// Yield to all other goroutines, so that a process that is slow to read responses also
		// ticks slowly.
		syncutil.Sleep(s.ctx, tick)
		runtime.Gosched()

		route, waited, overdue := s.check()
		if overdue == nil {
			stopWatchdog()
			continue
		}

		// The whole cluster may be slow, so let a watchdog decide whether to leave this member.
		if watchdog == nil {
			message := member.Message{
				Kind:  member.Watch,
				Route: route,
				Sent:  time.Now().Add(-waited),
				Limit: maxLate, // how long the consumers can afford to wait
			}
			watchdog = s.watcher.conn.Expect(message, func(bool) { s.abandon(overdue) })
		}
	}
}

// check runs one health check, and must be called once per tick. It abandons a stream that is idle,
// doesn't open, or has a better route. If a response is overdue, it returns the stream's route, how
// long the client has been waiting, and the error to abandon the stream with.
func (s *stream) check() (route *member.Route, waited time.Duration, overdue error) {
	w := s.watcher
	w.mu.Lock()
	defer w.mu.Unlock()

	responseLimit := max(maxSilence, w.conn.Delay())

	// Count ticks instead of reading the clock, so that a busy process doesn't blame the member.
	s.silentFor += tick
	if w.hasWaiters() {
		s.lag += tick
	}

	switch {
	case len(w.watches) == 0 && s.silentFor >= maxIdle:
		s.abandon(errIdle)

	case s.opened == nil:
		// The stream may be waiting for a login. That has its own watchdog, and continues even if
		// the stream is abandoned.
		if s.silentFor >= max(responseLimit, maxOpening) {
			s.abandon(errUnresponsive)
		}

	case s.opened.Superseded():
		s.abandon(errRerouted)

	case len(s.unacknowledged) > 0 && s.silentFor >= responseLimit:
		// The member has yet to acknowledge a watch.
		return s.opened.Route, s.silentFor, errUnresponsive

	case !s.target.Lags(s.lastHeader):
		// The member has reached the target, or hasn't reported any revision yet. Next, it has to
		// reach the newest revision that the client knows.
		s.target = w.conn.Now()
		s.lag = 0

	case s.lag >= maxLag+responseLimit:
		// The first progress request, which was sent at maxLag, is overdue. Keep asking, because
		// the last progress notification may have had too old a revision.
		if s.lag%progressInterval == 0 {
			s.requestProgressLocked()
		}
		return s.opened.Route, s.lag - maxLag, errLagging

	case s.lag >= maxLag:
		// The member may just have had no events to report, so ask for its revision.
		//
		// This case is never reached before the stream's first response. A progress request at that
		// point would make etcd 3.4's grpc-proxy panic.
		s.requestProgressLocked()
	}
	return nil, 0, nil
}

// requestProgressLocked queues a request for a progress notification. The caller holds Watcher.mu.
func (s *stream) requestProgressLocked() {
	s.enqueueLocked(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
	})
}

// learnRevisions periodically reads a watched key while callers are waiting. The read gives
// [stream.check] a recent revision to compare the stream with. learnRevisions also makes all
// consumers reread their keys when their watches may have missed something.
func (s *stream) learnRevisions() {
	w := s.watcher
	var readErr error // from the last read
	for round := 1; s.ctx.Err() == nil; round++ {
		syncutil.Sleep(s.ctx, readInterval)

		// etcd doesn't cancel a watch when the user loses permission for its key, so only a read
		// tells the consumers. Some etcd versions have also dropped events.
		rejected := readErr != nil && !failure.Classify(readErr).Transient
		if rejected || round%rereadAfter == 0 {
			w.PromptReread()
			readErr = nil
		}

		watch := w.anyWatch()
		if watch != nil && w.hasWaiters() {
			const prefix = false // one key is enough to learn the revision
			readErr = s.read(watch.key, prefix)
		}
	}
}

// read does a linearizable read of a key or prefix, and gives up if the stream is abandoned.
func (s *stream) read(key string, prefix bool) error {
	limit := retry.Limit{Ctx: s.ctx, Deadline: time.Now().Add(readTimeout)}
	return s.watcher.read(limit, key, prefix)
}
