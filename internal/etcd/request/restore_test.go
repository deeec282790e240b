package request

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// awaitLogins blocks until the network has seen the given number of logins, and returns the time.
func awaitLogins(network *simnet.Network, number int) time.Time {
	for network.Logins() < number {
		time.Sleep(ms)
	}
	return time.Now()
}

// readUntilSuccess repeats a read until one succeeds or ctx is done.
func readUntilSuccess(ctx context.Context, conn *testConn) {
	for ctx.Err() == nil {
		if err := conn.read(5 * time.Second); err == nil {
			return
		}
	}
}

// logInMany returns n Conns, each of which has used its auth token.
func logInMany(t *testing.T, network *simnet.Network, n int) []*testConn {
	conns := make([]*testConn, n)
	for i := range conns {
		conns[i] = logInOver(t, network)
		require.NoError(t, conns[i].read(time.Second))
	}
	return conns
}

// A restored cluster ignores requests that carry an earlier auth token. The client logs in once.
// After another restore, the next login comes at least a TTL after the previous one.
func TestDeadAuthToken_AfterARestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		backup := cluster.Snapshot()
		conn := logInOver(t, network)
		require.NoError(t, conn.read(time.Second))

		var last time.Time // when the previous login happened
		for range 10 {
			logins := network.Logins()
			cluster.Restore(backup)
			conn.Failed(errStaleRead) // a restore breaks the connections
			require.ErrorIs(t, conn.read(time.Second), failure.ErrNoAnswer)

			reading := make(chan bool)
			go func() {
				defer close(reading)
				readUntilSuccess(t.Context(), conn)
			}()
			login := awaitLogins(network, logins+1)
			require.Greater(t, login.Sub(last), ttl)
			last = login

			<-reading
			require.Equal(t, 1, network.Logins()-logins)
		}
	})
}

// A client also replaces a dead auth token promptly if there is only one member.
func TestDeadAuthToken_SingleMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 1)
		backup := cluster.Snapshot()
		conn := logInOver(t, network)
		require.NoError(t, conn.read(time.Second))

		cluster.Restore(backup)
		conn.Failed(errStaleRead) // a restore breaks the connections
		restored := time.Now()

		readUntilSuccess(t.Context(), conn)
		require.Less(t, time.Since(restored), 23*time.Second)
	})
}

// Probes carry the dead auth token too, so they don't reveal a frozen member. The client replaces
// the auth token just as promptly, whichever member that is.
func TestDeadAuthToken_FrozenMember(t *testing.T) {
	for frozen := range 3 {
		synctest.Test(t, func(t *testing.T) {
			cluster, network := newSecuredNetwork(t, 3)
			backup := cluster.Snapshot()
			conns := logInMany(t, network, 10) // they prefer different members

			cluster.Restore(backup)
			cluster.Members()[frozen].Pause()
			defer cluster.Members()[frozen].Resume(0)
			cluster.ElectLeader()

			var all sync.WaitGroup
			for _, conn := range conns {
				all.Go(func() { assert.NoError(t, conn.read(30*time.Second), "member %d is frozen", frozen) })
			}
			all.Wait()
		})
	}
}

// Logins are expensive for etcd, so the clients of a restored cluster spread them out.
func TestDeadAuthToken_LoginsAreStaggered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		backup := cluster.Snapshot()
		conns := logInMany(t, network, 20)

		cluster.Restore(backup)
		logins := network.Logins()
		var all sync.WaitGroup
		defer all.Wait()
		for _, conn := range conns {
			all.Go(func() { assert.NoError(t, conn.read(time.Minute)) })
		}

		first := awaitLogins(network, logins+1)
		last := awaitLogins(network, logins+len(conns))
		require.Greater(t, last.Sub(first), ttl/3)
	})
}

// If etcd responds to no request at all, there is no reason to blame the auth token.
func TestDeadAuthToken_NoLoginWhileEtcdIsUnresponsive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 1)
		conn := logInOver(t, network)
		require.NoError(t, conn.read(time.Second))
		logins := network.Logins()

		cluster.Leader().Pause()
		require.ErrorIs(t, conn.read(time.Minute), failure.ErrNoAnswer)

		cluster.Leader().Resume(0)
		require.NoError(t, conn.read(time.Minute))
		require.Equal(t, logins, network.Logins())
	})
}
