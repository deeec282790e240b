package top

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	cluster "github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/lockertest"
)

// If the watch misses changes all the time, the view reads all keys for a small part of the time
// only.
func TestPoller_Rest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		etcd := lockertest.NewServer(t).Etcd()
		client, stop := (&connect.Conn{Settings: &connect.Settings{Timeout: cli.Duration(5 * time.Second)}, Etcd: etcd}).Reader()
		defer stop()
		p, v := newPoller(etcd, client, ""), newView("")
		defer p.stop()
		began := time.Now()
		require.NoError(t, p.note(v, answer{kvs: map[string]*mvccpb.KeyValue{}, took: time.Second}))
		for !p.reading {
			time.Sleep(frameInterval)
			p.asked = time.Now() // no lease is read
			require.NoError(t, p.poll(v, []cluster.Event{{}}))
		}
		require.Greater(t, time.Since(began), restShare*time.Second)
	})
}
