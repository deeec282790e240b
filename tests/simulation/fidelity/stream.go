package fidelity

import (
	"fmt"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A stream is a watch stream and everything received on it.
type stream struct {
	name      string
	client    pb.Watch_WatchClient
	receiving sync.WaitGroup

	mu       sync.Mutex    // guards the fields below
	changed  chan struct{} // closed and replaced with each response
	created  []created     // the responses to create requests, in order
	progress []int64       // the revisions in progress notifications
	watches  map[int64]*watchState
}

// created is the response to a create request. cancelReason is empty if the watch was opened.
type created struct {
	id           int64
	cancelReason string
}

// A watchState is what one watch has received.
type watchState struct {
	canceled bool // because its start revision was compacted
	cancels  int
	events   []*mvccpb.Event
}

// startStream records the responses on a watch stream until it is closed.
func startStream(name string, client pb.Watch_WatchClient) *stream {
	s := &stream{
		name:    name,
		client:  client,
		changed: make(chan struct{}),
		watches: map[int64]*watchState{},
	}
	s.receiving.Go(s.receive)
	return s
}

func (s *stream) receive() {
	for {
		r, err := s.client.Recv()
		if err != nil {
			return
		}

		s.mu.Lock()
		s.addLocked(r)
		close(s.changed)
		s.changed = make(chan struct{})
		s.mu.Unlock()
	}
}

func (s *stream) addLocked(r *pb.WatchResponse) {
	if r.Created {
		s.created = append(s.created, created{id: r.WatchId, cancelReason: r.CancelReason})
		if r.Canceled {
			return
		}
		s.watches[r.WatchId] = &watchState{}
	}

	if r.WatchId < 0 { // a progress notification, which concerns all watches
		s.progress = append(s.progress, r.Header.Revision)
		return
	}

	w := s.watches[r.WatchId]
	w.events = append(w.events, r.Events...)
	if r.Canceled {
		w.cancels++
		w.canceled = true
	}
}

// reachedLocked reports whether a watch has received an event at or after revision.
func (s *stream) reachedLocked(id, revision int64) bool {
	w := s.watches[id]
	if w == nil || len(w.events) == 0 {
		return false
	}
	last := w.events[len(w.events)-1]
	return last.Kv.ModRevision >= revision
}

func (s *stream) isIdle() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.watches) == 0
}

// canceled returns the IDs of the watches whose start revision was compacted.
func (s *stream) canceled() (ids []int64) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, c := range s.created {
		if c.cancelReason == "" && s.watches[c.id].canceled {
			ids = append(ids, c.id)
		}
	}
	return ids
}

// lines formats everything that the stream received, in a way that does not depend on how events
// were batched into responses.
func (s *stream) lines() []string {
	s.mu.Lock()
	defer s.mu.Unlock()

	lines := []string{fmt.Sprint("progress ", s.progress)}
	for _, c := range s.created {
		if c.cancelReason != "" {
			lines = append(lines, fmt.Sprint("watch ", c.id, " rejected: ", c.cancelReason))
			continue
		}

		w := s.watches[c.id]
		lines = append(lines, fmt.Sprint("watch ", c.id, ", canceled ", w.cancels))
		for _, e := range w.events {
			lines = append(lines, fmt.Sprint("  ", e))
		}
	}
	return lines
}
