package locker_test

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

func TestStats(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c, other := server.NewClient(), server.NewClient()
		held := mustLock(t, c, "name", "v")
		c.Lock("name", "v", nil)
		waiting := start(func() locker.Report { return c.LockWait(t.Context(), "name", "v", nil) })
		s := c.Stats()
		require.Equal(t, []int{1, 1, 0, 1}, []int{s.Held, s.Waiting, s.Queued, s.Sessions})
		require.Equal(t, []int64{1, 1, 0}, []int64{s.Acquired, s.Refused, s.Released})

		time.Sleep(lockertest.TTL)
		s = c.Stats()
		require.Less(t, time.Since(s.LastRenewal), lockertest.TTL/2)
		require.Positive(t, s.Watches)
		queued := start(func() locker.Report { return other.LockWait(t.Context(), "name", "v", nil) })
		require.Equal(t, 1, other.Stats().Queued)
		require.NoError(t, held.Unlock())
		require.NoError(t, (<-queued).Unlock()) // clients take turns
		require.NoError(t, (<-waiting).Unlock())
		require.Zero(t, other.Stats().Queued)
		s = c.Stats()
		require.Equal(t, []int64{2, 1, 2}, []int64{s.Acquired, s.Refused, s.Released})
		require.Equal(t, lockertest.TTL, s.WaitTime)

		require.NoError(t, mustLock(t, c, "another", "v").Unlock())
		require.EqualValues(t, 2, c.Stats().Transactions-s.Transactions)
		require.EqualValues(t, 2, c.Stats().Operations-s.Operations)

		held = mustLock(t, c, "name", "v")
		server.Delete("name")
		<-held.Done
		held = mustLock(t, c, "name", "v")
		server.Freeze()
		<-held.Done
		synctest.Wait()
		s = c.Stats()
		require.Equal(t, []int64{1, 1, 0}, []int64{s.LostKey, s.LostLease, int64(s.Held)})
	})
}

// Stats say whether the client can acquire locks, and for how long it keeps those that it has. The
// log has a line for each change, and no more.
func TestHealth_Outage(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		var log bytes.Buffer
		c := server.NewClient(locker.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
		held := mustLock(t, c, "name", "v")
		waiting := start(func() locker.Report { return c.LockWait(t.Context(), "name", "v", nil) })
		time.Sleep(time.Minute + time.Second) // not at the moment of a renewal
		s := c.Stats()
		require.NoError(t, s.Err)
		require.Equal(t, held.Remaining(), s.Remaining)

		server.Freeze()
		time.Sleep(lockertest.TTL / 2)
		s = c.Stats()
		require.ErrorContains(t, s.Err, "lease has not been renewed for")
		require.Equal(t, held.Remaining(), s.Remaining)
		time.Sleep(s.Remaining)
		require.False(t, held.Held())
		require.Zero(t, c.Stats().Remaining)
		synctest.Wait() // for the reason
		require.ErrorContains(t, c.Stats().Err, "client has no etcd lease: lease could not be renewed in time")

		time.Sleep(26*time.Second - lockertest.TTL)
		server.Thaw()
		time.Sleep(2 * time.Second)
		require.NoError(t, c.Stats().Err, "the client recovers without a call")
		<-waiting
		synctest.Wait() // for the log
		lines := strings.Split(strings.TrimSpace(log.String()), "\n")
		require.Less(t, len(lines), 10, "%s", log.String())
		for _, part := range []string{"lease renewal is failing", "locks lost", "cannot acquire locks", "can acquire locks again"} {
			require.Contains(t, log.String(), part)
		}
	})
}

// A client without a session says once why it has none, and when it has one.
func TestHealth_NoSpace(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		alarm := func(action pb.AlarmRequest_AlarmAction) {
			maintenance := pb.NewMaintenanceClient(server.Etcd().ActiveConnection())
			_, err := maintenance.Alarm(t.Context(), &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_NOSPACE})
			require.NoError(t, err)
		}
		alarm(pb.AlarmRequest_ACTIVATE)
		var log bytes.Buffer
		c := server.NewClient(locker.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
		require.ErrorContains(t, c.Stats().Err, "database space exceeded")
		time.Sleep(time.Minute)
		alarm(pb.AlarmRequest_DEACTIVATE)
		time.Sleep(2 * time.Second)
		require.NoError(t, c.Stats().Err)
		synctest.Wait() // for the log
		require.Equal(t, 2, strings.Count(log.String(), "\n"), log.String())
		require.Regexp(t, "(?s)the client cannot acquire locks.*space exceeded.*can acquire locks again", log.String())
	})
}

// If the client has no session, it requests another one, and says once that it has none.
func TestHealth_NoLease(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		var log bytes.Buffer
		c := server.NewClient(locker.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
		server.ExpireLeases()
		server.Freeze()
		time.Sleep(time.Minute)
		server.Thaw()
		time.Sleep(2 * time.Second)
		require.NoError(t, c.Stats().Err)
		synctest.Wait() // for the log
		require.Less(t, strings.Count(log.String(), "\n"), 6, log.String())
		require.NoError(t, c.Close())
		require.ErrorIs(t, c.Stats().Err, locker.ErrClosed)
		require.ErrorIs(t, locker.Client{}.Stats().Err, locker.ErrClosed)
	})
}
