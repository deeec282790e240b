package faults

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A change is a put or deletion of a lock's key in etcd.
type change struct {
	token int64
	value string // "" if the key was deleted
}

// A history combines what the clients recorded with what happened in etcd.
type history struct {
	records []record
	changes map[string][]change // by lock name, in revision order
	faults  []fault
	broken  []string // the violated guarantees
}

// check verifies the campaign's history, and fails the test for each violated guarantee.
func (c *campaign) check() {
	h := &history{changes: c.changes(), faults: c.faults}
	for _, p := range c.all {
		h.records = append(h.records, p.records...)
	}
	h.check()
	counts := map[string]int{}
	for _, r := range h.records {
		counts[r.Kind]++
		if r.Lost {
			counts["lost"]++
		}
	}
	c.t.Logf("%d processes: %v", len(c.all), counts)
	require.Greater(c.t, counts[acquired], 100)
	for _, b := range h.broken {
		c.t.Error(b)
	}
}

// changes reads the full history of every lock from etcd, which is never compacted in this test.
func (c *campaign) changes() (changes map[string][]change) {
	last, err := c.etcd.Put(c.t.Context(), prefix+"end", "end")
	require.NoError(c.t, err)
	etcdtest.EventuallyWithin(c.t, time.Minute, "etcd sends its history", func() bool {
		changes = map[string][]change{}
		ctx, cancel := context.WithCancel(c.t.Context())
		defer cancel()
		// Log in again, because a member may not recognize an old auth token.
		for resp := range c.connect().Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(1)) {
			for _, e := range resp.Events {
				if e.Kv.ModRevision == last.Header.Revision {
					return true
				}
				if name := string(e.Kv.Key); !strings.Contains(name, "/.waiting/") {
					changes[name] = append(changes[name], change{e.Kv.ModRevision, string(e.Kv.Value)})
				}
			}
		}
		return false
	})
	return changes
}

func (h *history) fail(format string, args ...any) {
	h.broken = append(h.broken, fmt.Sprintf(format, args...))
}

const (
	kill  = "client killed"
	stall = "did not run" // a process pause that the client itself recorded
)

// addStalls adds the pauses that the clients recorded to the faults.
func (h *history) addStalls() {
	for _, r := range h.records {
		if r.Kind == stalled {
			h.faults = append(h.faults, fault{stall, r.by.slot, r.From, r.To})
		}
	}
}
