package top

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/lockertest"
)

// If the watch misses changes all the time, the view reads all keys for a small part of the time
// only.
func TestPoller_Rest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, v := newPoller(new(connect.Settings).NewConn(lockertest.New(t)), ""), newView("")
		defer p.stop()
		began := time.Now()
		require.NoError(t, p.note(v, answer{kvs: map[string]*mvccpb.KeyValue{}, took: time.Second}))
		for !p.reading {
			time.Sleep(frameInterval)
			p.asked = time.Now() // no lease is read
			require.NoError(t, p.poll(v, []etcd.Event{{}}))
		}
		require.Greater(t, time.Since(began), restShare*time.Second)
	})
}
