package request

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func TestDelay_FollowsResponseLatency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		do := func(took time.Duration, err error) {
			Do(within(200*ms), conn, func(context.Context) (int, error) { time.Sleep(took); return 0, err })
		}
		require.Equal(t, 25*ms, conn.Delay())
		do(16*ms, nil)
		require.Equal(t, 32*ms, conn.Delay())
		for range 50 {
			do(16*ms, nil)
			do(ms, rpctypes.ErrPermissionDenied)
		}
		require.InDelta(t, 64*ms, conn.Delay(), float64(ms))
	})
}

// Many requests wait out an election together. That must not inflate the estimate by seconds.
func TestDelay_AfterAnElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		var all sync.WaitGroup
		for range 20 {
			all.Go(func() {
				Do(within(time.Minute), conn, func(context.Context) (int, error) { time.Sleep(2 * time.Second); return 0, nil })
			})
		}
		all.Wait()
		require.LessOrEqual(t, conn.Delay(), 400*ms)
	})
}

// Responses take 30 ms. Even with only one sample, a gap of twice that doesn't count as
// unresponsive.
func TestUnresponsive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		Do(within(200*ms), conn, func(context.Context) (int, error) { time.Sleep(30 * ms); return 0, nil })
		time.Sleep(60 * ms)
		require.False(t, conn.Unresponsive(time.Time{}))
		time.Sleep(time.Second)
		require.True(t, conn.Unresponsive(time.Time{}))
		require.False(t, conn.Unresponsive(time.Now()))
	})
}

func TestOverdue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const left = 5 * time.Second
		conn := newConn(t)
		require.Equal(t, connectTime, conn.overdue(left), "the first request may be waiting for a connection")
		require.Equal(t, 50*ms, conn.overdue(200*ms), "a short deadline must leave time for a comparison")
		conn.Responded()
		conn.learn(ms, minOverdue)
		require.Equal(t, minOverdue, conn.overdue(left))
		conn.measure(40 * ms)
		require.Equal(t, 80*ms, conn.overdue(left), "one member is farther away")

		conn.tolerate(time.Minute)
		require.Equal(t, 16*minOverdue, conn.overdue(left), "a single stall has a limited effect")
		conn.tolerate(time.Minute)
		require.Equal(t, maxPatience, conn.overdue(left))
		time.Sleep(patienceHalfLife)
		require.Equal(t, maxPatience/2, conn.overdue(left))
		time.Sleep(time.Hour)
		require.Equal(t, 80*ms, conn.overdue(left))
	})
}
