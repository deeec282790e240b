package request

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/simnet"
)

// awaitLogins returns the time of a login, after so many.
func awaitLogins(network *simnet.Network, number int) time.Time {
	for network.Logins() < number {
		time.Sleep(ms)
	}
	return time.Now()
}

// A cluster that was restored from a backup does not answer requests with a login token from
// before. The client logs in once, and the program's own requests on the same etcd client succeed,
// too. After another restore, the client waits for a TTL before it logs in again.
func TestDeadAuthToken_AfterARestore(t *testing.T) {
	for what, interceptors := range map[string][]grpc.UnaryClientInterceptor{"ShareAuthToken": {ShareAuthToken}, "another configuration": nil} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster, network := newSecuredNetwork(t, 3)
				backup := cluster.Snapshot()
				conn := newUserConn(t, network, interceptors...)
				require.NoError(t, conn.read(time.Second))
				var last time.Time // of a login
				for range 10 {
					logins := network.Logins()
					cluster.Restore(backup)
					conn.Failed(errStaleRead) // the connections have ended
					require.ErrorIs(t, conn.read(time.Second), ErrNoAnswer)
					reading := make(chan bool)
					go func() {
						defer close(reading)
						for t.Context().Err() == nil && conn.read(5*time.Second) != nil {
						}
					}()
					login := awaitLogins(network, logins+1)
					require.Greater(t, login.Sub(last), conn.TTL)
					last = login
					<-reading
					_, err := conn.Etcd.Txn(t.Context()).Commit()
					require.NoError(t, err)
					require.Equal(t, 1, network.Logins()-logins)
				}
			})
		})
	}
}

// Without ShareAuthToken, all requests wait for a login after an error, and the login waits with the
// dead token. The client logs in again when it has replaced that token.
func TestDeadAuthToken_SingleMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 1)
		backup := cluster.Snapshot()
		conn := newUserConn(t, network)
		conn.Members = func() int { return 1 }
		require.NoError(t, conn.read(time.Second))
		cluster.Restore(backup)
		conn.Failed(errStaleRead) // the connections have ended
		restored := time.Now()
		for conn.read(5*time.Second) != nil {
		}
		require.Less(t, time.Since(restored), 23*time.Second)
	})
}

// Logins cost etcd much time, so the clients of a restored cluster do not log in at the same
// moment.
func TestDeadAuthToken_LoginsAreStaggered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		backup := cluster.Snapshot()
		var conns []*Conn
		for range 20 {
			conns = append(conns, newUserConn(t, network, ShareAuthToken))
			require.NoError(t, conns[len(conns)-1].read(time.Second))
		}
		cluster.Restore(backup)
		logins := network.Logins()
		var all sync.WaitGroup
		defer all.Wait()
		for _, conn := range conns {
			all.Go(func() { assert.NoError(t, conn.read(time.Minute)) })
		}
		first := awaitLogins(network, logins+1)
		require.Greater(t, awaitLogins(network, logins+len(conns)).Sub(first), conns[0].TTL/3)
	})
}

// If no request is answered, the login token may be good.
func TestDeadAuthToken_NoLoginWhileEtcdIsUnresponsive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 1)
		conn := newUserConn(t, network, ShareAuthToken)
		require.NoError(t, conn.read(time.Second))
		logins := network.Logins()
		cluster.Leader().Pause()
		require.ErrorIs(t, conn.read(time.Minute), ErrNoAnswer)
		cluster.Leader().Resume(0)
		require.NoError(t, conn.read(time.Minute))
		require.Equal(t, logins, network.Logins())
	})
}
