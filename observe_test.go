package locker_test

import (
	"bytes"
	"context"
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
		waiting := startLock(t.Context(), c, "name", "v")
		s := c.Stats()
		require.Equal(t, []int{1, 1, 0, 1}, []int{s.Held, s.Waiting, s.Queued, s.Sessions})
		require.Equal(t, []int64{1, 1, 0}, []int64{s.Acquired, s.Refused, s.Released})

		time.Sleep(lockertest.TTL)
		s = c.Stats()
		require.Less(t, time.Since(s.LastRenewal), lockertest.TTL/2)
		require.Positive(t, s.Watches)

		queued := startLock(t.Context(), other, "name", "v")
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

// Stats reports whether the client is renewing its lease, and how long it will keep its locks.
// The client logs each change in health, but not every failed attempt.
func TestHealth_Outage(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		var log bytes.Buffer
		c := server.NewClient(locker.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
		held := mustLock(t, c, "name", "v")
		waiting := startLock(t.Context(), c, "name", "v")
		time.Sleep(time.Minute + time.Second) // between two keepalives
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
		synctest.Wait() // until the cause is recorded
		require.ErrorContains(t, c.Stats().Err, "client has no etcd lease: lease could not be renewed in time")

		time.Sleep(26*time.Second - lockertest.TTL)
		server.Thaw()
		time.Sleep(2 * time.Second)
		require.NoError(t, c.Stats().Err, "the client recovers without a call")
		<-waiting

		synctest.Wait() // until the log is written
		lines := strings.Split(strings.TrimSpace(log.String()), "\n")
		require.Less(t, len(lines), 10, "%s", log.String())
		for _, part := range []string{
			"lease renewal is failing",
			"locks lost",
			"cannot acquire locks",
			"can acquire locks again",
		} {
			require.Contains(t, log.String(), part)
		}
	})
}

// A client that cannot get a lease logs the reason once, and logs again when it recovers.
func TestHealth_NoSpace(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		setNoSpaceAlarm(t, server, pb.AlarmRequest_ACTIVATE)
		var log bytes.Buffer
		c := server.NewClient(locker.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
		require.ErrorContains(t, c.Stats().Err, "database space exceeded")

		time.Sleep(time.Minute)
		setNoSpaceAlarm(t, server, pb.AlarmRequest_DEACTIVATE)
		time.Sleep(2 * time.Second)
		require.NoError(t, c.Stats().Err)

		synctest.Wait() // until the log is written
		require.Equal(t, 2, strings.Count(log.String(), "\n"), log.String())
		require.Regexp(t, "(?s)the client cannot acquire locks.*space exceeded.*can acquire locks again", log.String())
	})
}

// A client that has lost its lease keeps requesting a new one, without logging every attempt.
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
		synctest.Wait() // until the log is written
		require.Less(t, strings.Count(log.String(), "\n"), 6, log.String())

		require.NoError(t, c.Close())
		require.ErrorIs(t, c.Stats().Err, locker.ErrClosed)
		require.ErrorIs(t, locker.Client{}.Stats().Err, locker.ErrClosed)
	})
}

func TestWithObserver(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		var events []locker.Event
		observer := func(e locker.Event) { events = append(events, e) }
		c := server.NewClient(locker.WithPrefix("p/"), locker.WithObserver(observer))
		other := server.NewClient(locker.WithPrefix("p/"))
		next := func() locker.Event {
			t.Helper()
			synctest.Wait()
			require.NotEmpty(t, events)
			e := events[0]
			events = events[1:]
			require.Equal(t, "name", e.Name)
			return e
		}

		first := mustLock(t, other, "name", "v")
		require.Equal(t, locker.Fail, c.Lock("name", "v", nil).Msg)
		require.Equal(t, locker.Event{Kind: locker.Refused, Name: "name"}, next())

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		err := c.LockWait(ctx, "name", "v", nil).Err
		require.Equal(t, locker.Event{Kind: locker.Refused, Name: "name", Elapsed: time.Second, Err: err}, next())

		waiting := startLock(t.Context(), c, "name", "v")
		time.Sleep(time.Minute)
		require.NoError(t, first.Unlock())
		held := <-waiting
		require.Equal(t, locker.Event{Kind: locker.Acquired, Name: "name", Token: held.Token, Elapsed: time.Minute}, next())

		time.Sleep(time.Minute)
		require.NoError(t, held.Unlock())
		require.Equal(t, locker.Event{Kind: locker.Released, Name: "name", Token: held.Token, Elapsed: time.Minute}, next())

		held = mustLock(t, c, "name", "v")
		require.Equal(t, locker.Acquired, next().Kind)
		time.Sleep(time.Minute)
		server.Delete("p/name")
		<-held.Done
		require.Equal(t, locker.Event{
			Kind:    locker.Lost,
			Name:    "name",
			Token:   held.Token,
			Elapsed: time.Minute,
			Err:     held.Cause(),
		}, next())

		mustLock(t, c, "name", "v")
		require.NoError(t, c.Close())
		require.Equal(t, locker.Acquired, next().Kind)
		require.Equal(t, locker.Released, next().Kind)
		require.Empty(t, events)
		require.Zero(t, c.Stats().EventsMissed)
	})
}

// A blocked observer delays no lock operation, and later learns how many events it missed.
func TestWithObserver_Slow(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		unblock := make(chan struct{})
		events, missed := 0, 0
		c := server.NewClient(locker.WithObserver(func(e locker.Event) {
			<-unblock
			events++
			missed += e.Missed
		}))

		held := mustLock(t, c, "name", "v")
		began := time.Now()
		synctest.Wait() // the observer is blocked on its first event

		for range 10_050 {
			c.Lock("name", "v", nil)
		}
		require.NoError(t, held.Unlock())
		require.Zero(t, time.Since(began))
		require.EqualValues(t, 51, c.Stats().EventsMissed)

		close(unblock)
		synctest.Wait()
		require.Equal(t, 10_001, events)
		require.Zero(t, missed)

		mustLock(t, c, "name", "v")
		synctest.Wait()
		require.Equal(t, 51, missed, "the next event should report the missed ones")
	})
}

// An observer may call the client.
func TestWithObserver_CallsTheClient(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		var c locker.Client
		seen := make(chan locker.Holder)
		c = server.NewClient(locker.WithObserver(func(e locker.Event) {
			if e.Kind == locker.Acquired {
				locks, err := c.Holders(t.Context(), "")
				if err != nil {
					t.Error(err)
				}
				seen <- locks[0]
			}
		}))

		held := mustLock(t, c, "name", "v")
		require.Equal(t, held.Token, (<-seen).Token)
	})
}

func TestEventKind_String(t *testing.T) {
	for kind, name := range map[locker.EventKind]string{
		locker.Acquired: "acquired",
		locker.Released: "released",
		locker.Lost:     "lost",
		locker.Refused:  "refused",
		-1:              "unknown",
		4:               "unknown",
	} {
		require.Equal(t, name, kind.String())
	}
}
