package protocol

import (
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A reader that finds a writer has put its key and must delete it again. A busy client would repeat
// those two writes for as long as the writer works, so during a long write, its readers begin by
// reading the door. That read can only turn a reader away, so mutual exclusion doesn't depend on
// it.

// longWrite is how long a client's readers must keep finding one writer before they read the door
// first. After a short write, that read would only cost a round trip. Among many short writes, it
// would also queue more readers that time out during their turn; see TestOverload_Readers.
const longWrite = time.Second

// checkIfStillBlocked returns the door's key if a writer holds it. It sends no request and returns
// nil unless this client's last reader ran into a long write.
func (c *Client) checkIfStillBlocked(limit etcd.Limit, name string) (writer *mvccpb.KeyValue, err error) {
	if !c.writers.isLong(name) {
		return nil, nil
	}

	door, _, err := c.etcd.Read(limit, keys.Door(name))
	if err != nil {
		return nil, err
	}
	if !keys.Writes(door) {
		c.writers.forget(name)
		return nil, nil
	}
	c.writers.saw(name, door)
	return door, nil
}

// maxSeenWriters bounds the memory for locks that a client never tries to read again. The exact
// value isn't critical.
const maxSeenWriters = 1000

// seenWriters remembers the writer that this client's readers last found at each read-write lock.
type seenWriters struct {
	mu     sync.Mutex // guards byName
	byName map[string]seenWriter
}

type seenWriter struct {
	token       int64
	first, last time.Time // when readers found it
}

// saw records that a reader has just found the writer that holds door.
func (s *seenWriters) saw(name string, door *mvccpb.KeyValue) {
	s.mu.Lock()
	defer s.mu.Unlock()

	w, known := s.byName[name]
	overflows := !known && len(s.byName) >= maxSeenWriters
	if s.byName == nil || overflows {
		s.byName = map[string]seenWriter{} // a forgotten lock only costs more writes
	}

	now := time.Now()
	if w.token != door.ModRevision {
		w = seenWriter{token: door.ModRevision, first: now}
	}
	w.last = now
	s.byName[name] = w
}

func (s *seenWriters) forget(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.byName, name)
}

// isLong reports whether readers have kept finding one writer for at least [longWrite].
func (s *seenWriters) isLong(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := s.byName[name]
	return w.last.Sub(w.first) >= longWrite
}
