package protocol

import (
	"context"
	"fmt"
	"strings"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// This file is the part of the harness that intercepts a client's streams and watch events.

// watched returns the member that serves the client's watches. If that member is the etcd leader,
// it first elects another one, so the result is always a follower.
func (c *client) watched(etcd *server) *memetcd.Member {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, m := range etcd.Members() {
		if fmt.Sprint(m.ID) != c.watchMember {
			continue
		}
		if m == etcd.Leader() {
			etcd.ElectLeader()
		}
		return m
	}

	require.Fail(c.t, "the client has no watches")
	return nil
}

// breakWatches breaks the stream of the client's watches, as a connection reset would.
func (c *client) breakWatches() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cancelWatch()
}

// takeSeen returns how many watch events the client has received since the last call.
func (c *client) takeSeen() (events int) {
	c.mu.Lock()
	defer c.mu.Unlock()

	events = c.seen
	c.seen = 0
	return events
}

// heldEvents are watch events that are being held back from a client.
type heldEvents struct {
	prefix  string   // only events for keys with this prefix are held back
	deliver []func() // in order; guarded by client.mu
}

// matches reports whether the response is one to hold back.
func (h *heldEvents) matches(resp *pb.WatchResponse) bool {
	if h.prefix == "" {
		return true // even a response without events
	}
	return len(resp.Events) > 0 && strings.HasPrefix(string(resp.Events[0].Kv.Key), h.prefix)
}

// holdEvents holds back the watch events for keys that begin with prefix until release is called.
// Other watch responses still arrive, unless prefix is empty.
func (c *client) holdEvents(prefix string) (release func()) {
	h := &heldEvents{prefix: prefix}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.events = h

	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()

		c.events = nil
		for _, deliver := range h.deliver {
			deliver()
		}
	}
}

// noteReceived counts the response's events, and reports whether it is held back. If so, the
// deliver function is called when the test releases the events.
func (c *client) noteReceived(resp *pb.WatchResponse, deliver func()) (held bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.seen += len(resp.Events)
	if c.events == nil || !c.events.matches(resp) {
		return false
	}
	c.events.deliver = append(c.events.deliver, deliver)
	return true
}

// interceptStream records the messages that the client sends on each stream. It also lets the test
// break the watch stream, and hold back its responses.
func (c *client) interceptStream(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn,
	method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(ctx, cancel)
	stream, err := open(ctx, desc, cc, method, opts...)
	if err != nil {
		return nil, err
	}

	stream = recordingStream{ClientStream: stream, client: c}
	if !strings.HasSuffix(method, "/Watch") {
		return stream, nil
	}

	member, _ := peer.FromContext(stream.Context())
	c.mu.Lock()
	c.watchMember = member.Addr.String()
	c.cancelWatch = cancel
	c.mu.Unlock()

	w := &watchStream{
		ClientStream: stream,
		client:       c,
		responses:    make(chan *pb.WatchResponse),
		ended:        make(chan struct{}),
	}
	go w.receive()
	return w, nil
}

// A recordingStream records the messages that the client sends on a stream.
type recordingStream struct {
	grpc.ClientStream
	client *client
}

func (s recordingStream) SendMsg(m any) error {
	s.client.noteSent(m)
	return s.ClientStream.SendMsg(m)
}

// A watchStream is a watch stream whose responses can be held back; see client.holdEvents.
type watchStream struct {
	grpc.ClientStream
	client    *client
	responses chan *pb.WatchResponse
	ended     chan struct{} // closed after err is set
	err       error
}

// receive forwards or holds back each of etcd's responses, until the stream fails.
func (s *watchStream) receive() {
	for {
		resp := new(pb.WatchResponse)
		s.err = s.ClientStream.RecvMsg(resp)
		if s.err != nil {
			close(s.ended)
			return
		}

		deliver := func() { s.respond(resp) }
		held := s.client.noteReceived(resp, deliver)
		if !held {
			deliver()
		}
	}
}

// respond blocks until RecvMsg has taken the response, or the stream is closed.
func (s *watchStream) respond(resp *pb.WatchResponse) {
	select {
	case s.responses <- resp:
	case <-s.Context().Done():
	}
}

func (s *watchStream) RecvMsg(m any) error {
	select {
	case resp := <-s.responses:
		proto.Merge(m.(*pb.WatchResponse), resp)
		return nil
	case <-s.ended:
		return s.err
	case <-s.Context().Done():
		return s.Context().Err()
	}
}

// putEvent returns a watch event for the creation of a key at the given revision.
func putEvent(key string, revision int64) etcd.Event {
	kv := &mvccpb.KeyValue{Key: []byte(key), CreateRevision: revision, ModRevision: revision}
	return etcd.Event{KV: kv}
}

// deleteEvent returns a watch event for the deletion of a key at the given revision.
func deleteEvent(key string, revision int64) etcd.Event {
	kv := &mvccpb.KeyValue{Key: []byte(key), ModRevision: revision}
	return etcd.Event{KV: kv, Deleted: true}
}
