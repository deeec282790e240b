package fidelity

import (
	"context"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// marker is a key that random requests never use, and firstMarkerID is higher than the ID of any
// random watch.
const (
	marker        = "A"
	firstMarkerID = 1000
)

// watches is a set of identical watches on both servers, with one stream for each server.
type watches struct {
	pair     *pair
	user     string
	both     [2]*stream // the real server's, then the in-memory one's
	requests []*pb.WatchCreateRequest
	end      context.CancelFunc
}

// watch opens a watch stream to each server.
func (p *pair) watch(user string) *watches {
	p.t.Helper()
	ctx, cancel := context.WithCancel(p.ctx)
	w := &watches{pair: p, user: user, end: cancel}

	for i, s := range []*server{p.real, p.memory} {
		client, err := s.watches.Watch(s.as(ctx, user))
		require.NoError(p.t, err)
		w.both[i] = startStream(s.name, client)
	}
	return w
}

// create opens a watch on both servers, and waits for both responses.
func (w *watches) create(r *pb.WatchCreateRequest) {
	w.pair.t.Helper()
	w.requests = append(w.requests, r)
	w.send(createWatch(r))
	w.await(func(s *stream) bool { return len(s.created) == len(w.requests) })
}

func (w *watches) send(r *pb.WatchRequest) {
	w.pair.t.Helper()
	for _, s := range w.both {
		require.NoError(w.pair.t, s.client.Send(r))
	}
}

// await blocks until holds returns true for both streams. It calls holds with stream.mu held.
func (w *watches) await(holds func(*stream) bool) {
	w.pair.t.Helper()
	for _, s := range w.both {
		s.mu.Lock()
		for !holds(s) {
			changed := s.changed
			s.mu.Unlock()
			select {
			case <-changed:
			case <-w.pair.ctx.Done():
				received := strings.Join(s.lines(), "\n")
				w.pair.t.Fatalf("%s did not send the expected watch responses:\n%s", s.name, received)
			}
			s.mu.Lock()
		}
		s.mu.Unlock()
	}
}

// finish triggers an event on every watch, waits for those events, and compares everything that the
// two streams received.
func (w *watches) finish() {
	w.pair.t.Helper()
	w.pair.must(root, noSpaceAlarm(pb.AlarmRequest_DEACTIVATE))
	all := &pb.DeleteRangeRequest{Key: []byte(keys[0]), RangeEnd: []byte{0}}
	w.pair.must(root, all)

	before := w.pair.revision
	for _, key := range keys {
		w.pair.must(root, &pb.PutRequest{Key: []byte(key)})
	}
	w.pair.must(root, all)

	w.await(func(s *stream) bool {
		for i, r := range w.requests {
			c := s.created[i]
			active := c.cancelReason == "" && !s.watches[c.id].canceled
			if active && !s.reachedLocked(c.id, lastOf(r, before)) {
				return false
			}
		}
		return true
	})

	w.askForProgress()
	w.compare()
}

// lastOf returns the revision of the last event that finish triggers on a watch. That is the
// deletion of all keys or, if the watch filters out deletions, the last put in its range.
func lastOf(r *pb.WatchCreateRequest, before int64) int64 {
	if !slices.Contains(r.Filters, pb.WatchCreateRequest_NODELETE) {
		return before + int64(len(keys)) + 1
	}

	last := before
	for i, key := range keys {
		if isWatched(r, key) {
			last = before + int64(i) + 1
		}
	}
	return last
}

// isWatched reports whether a key is in a watch's range.
func isWatched(r *pb.WatchCreateRequest, key string) bool {
	start, end := string(r.Key), string(r.RangeEnd)
	switch {
	case end == "": // a single key
		return key == start
	case end[0] == 0: // an open range
		return key >= start
	default:
		return key >= start && key < end
	}
}

// askForProgress requests a progress notification twice: first with all watches, and then after
// canceling those whose start revision was compacted.
func (w *watches) askForProgress() {
	w.pair.t.Helper()
	if w.both[0].isIdle() {
		return // the user has no permission to watch anything, including the marker
	}
	w.progress(firstMarkerID)

	canceled := w.both[0].canceled()
	for _, id := range canceled {
		w.send(cancelWatch(id))
	}
	w.await(func(s *stream) bool {
		// The first cancellation reported the compaction, and the second confirms the request.
		unconfirmed := func(id int64) bool { return s.watches[id].cancels < 2 }
		return !slices.ContainsFunc(canceled, unconfirmed)
	})
	w.progress(firstMarkerID + 1)
}

// progress requests a progress notification, which etcd may never send. To know when to stop
// waiting, it then opens a watch on the marker and waits for an event on that watch.
func (w *watches) progress(markerID int64) {
	w.pair.t.Helper()
	w.send(requestProgress())

	w.create(&pb.WatchCreateRequest{Key: []byte(marker), WatchId: markerID})
	w.pair.must(root, &pb.PutRequest{Key: []byte(marker)})
	w.await(func(s *stream) bool { // the earlier marker watch gets the event too
		return s.reachedLocked(firstMarkerID, w.pair.revision) && s.reachedLocked(markerID, w.pair.revision)
	})
}

// compare closes both streams, and requires that they received the same responses.
func (w *watches) compare() {
	w.pair.t.Helper()
	w.end()
	for _, s := range w.both {
		s.receiving.Wait()
	}

	want, got := w.both[0].lines(), w.both[1].lines()
	if slices.Equal(want, got) {
		return
	}
	wantLine, gotLine := firstDifference(want, got)
	w.pair.t.Fatalf("the watch streams for user %s differ\n\netcd:\n%s\n\nin memory:\n%s\n\n"+
		"everything etcd sent:\n%s\n\nwatches: %v",
		w.user, wantLine, gotLine, strings.Join(want, "\n"), w.requests)
}

// firstDifference returns the first lines at which two unequal lists differ.
func firstDifference(want, got []string) (wantLine, gotLine string) {
	end := []string{"the end"}
	want = slices.Concat(want, end)
	got = slices.Concat(got, end)

	i := 0
	for want[i] == got[i] {
		i++
	}
	return want[i], got[i]
}
