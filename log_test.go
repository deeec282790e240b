package locker_test

import (
	"bytes"
	"context"
	"log"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

func TestWithLogger_LevelOfEachEvent(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		var log bytes.Buffer
		logger := slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
		c := server.NewClient(locker.WithLogger(logger))

		lost := mustLock(t, c, "name", secret)
		server.Delete("name")
		<-lost.Done
		require.NoError(t, mustLock(t, c, "name", secret).Unlock())
		require.NoError(t, c.Close())
		synctest.Wait()

		for _, record := range []string{
			`DEBUG msg="locker: lease granted"`,
			`DEBUG msg="locker: acquired"`,
			`WARN msg="locker: locks lost"`,
			`DEBUG msg="locker: released"`,
			`DEBUG msg="locker: lease closed"`,
		} {
			require.Contains(t, log.String(), "level="+record)
		}
		require.NotContains(t, log.String(), secret)
	})
}

// Records name locks as errors and events do, without the prefix, and JSON is as readable as text.
func TestWithLogger_Readable(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		var log bytes.Buffer
		logger := slog.New(slog.NewJSONHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
		c := server.NewClient(locker.WithLogger(logger), locker.WithPrefix("p/"))

		lost := mustLock(t, c, "p/a", secret)
		server.Delete("p/p/a")
		<-lost.Done
		require.NoError(t, mustLock(t, c, "p/b", secret).Unlock())
		mustLock(t, c, "p/c", secret)
		server.Freeze()
		synctest.Sleep(lockertest.TTL)

		for _, attributes := range []string{
			`"acquired","name":"p/a"`,
			`"locks lost","locks":1,"names":["p/a"]`,
			`"released","name":"p/b"`,
		} {
			require.Contains(t, strings.ReplaceAll(log.String(), "locker: ", ""), attributes)
		}
		require.Regexp(t, `"lost_in":"\d(\.\d)?s"`, log.String())
		require.NotContains(t, log.String(), "p/p/")
	})
}

// A blockingHandler blocks in Handle until unblock is closed.
type blockingHandler struct {
	slog.Handler
	unblock chan struct{}
}

func (blockingHandler) Enabled(context.Context, slog.Level) bool { return true }

func (h blockingHandler) Handle(context.Context, slog.Record) error {
	<-h.unblock
	return nil
}

func TestWithLogger_ABlockingHandlerDelaysNothing(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		h := blockingHandler{slog.DiscardHandler, make(chan struct{})}
		defer close(h.unblock)
		c := server.NewClient(locker.WithLogger(slog.New(h)))

		lost := mustLock(t, c, "lost", secret)
		held := mustLock(t, c, "held", secret)
		time.Sleep(time.Minute)

		server.Delete("lost")
		<-lost.Done
		require.True(t, held.Held(), "the lease was renewed")
		require.NoError(t, c.Close())
	})
}

// captureDefaultLog replaces [slog.Default] until the test ends, and returns a function that reads
// what was logged. The test must not be parallel.
func captureDefaultLog(t *testing.T) (logged func() string) {
	logger, output, flags := slog.Default(), log.Writer(), log.Flags()
	t.Cleanup(func() {
		slog.SetDefault(logger)
		log.SetOutput(output) // SetDefault has redirected package log too
		log.SetFlags(flags)
	})

	var text bytes.Buffer
	slog.SetDefault(slog.New(slog.NewTextHandler(&text, &slog.HandlerOptions{Level: slog.LevelDebug})))
	return func() string {
		synctest.Wait()
		return text.String()
	}
}

// Without WithLogger, only warnings are logged, to whichever logger is the default by then.
func TestDefaultLogger(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := lockertest.New(t)
		logged := captureDefaultLog(t)
		require.NoError(t, c.Do(t.Context(), "name", "v", noWork))
		require.Empty(t, logged())

		go c.Schedule(t.Context(), "job", "v", hourly, func(context.Context, time.Time, int64) error { return errOwn })
		time.Sleep(time.Hour + time.Minute)
		require.Contains(t, logged(), `level=WARN msg="locker: scheduled run failed" name=job`)
	})
}

// Replicas of a healthy Share log nothing when they join or leave, even in the middle of a request.
func TestDefaultLogger_HealthyShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		logged := captureDefaultLog(t)
		server := lockertest.NewServer(t)
		var partitions atomic.Int64 // calls of fn since the latest replica joined
		join := func(c locker.Client) {
			partitions.Store(0)
			go c.Share(t.Context(), "name", "v", 12, func(ctx context.Context, _ int, _ int64) error {
				partitions.Add(1)
				<-ctx.Done()
				return ctx.Err()
			})
			time.Sleep(time.Minute)
		}

		join(server.NewClient())
		join(server.NewClient())
		require.EqualValues(t, 6, partitions.Load())

		acquisitions := newTxnGate(func(op *pb.RequestOp) bool {
			return isPutOp(op) && !bytes.Contains(op.GetRequestPut().Key, []byte("replicas"))
		})
		var leaving locker.Client
		leaving = newHookedClient(t, server, func(ctx context.Context, txn *pb.TxnRequest, send func() error) error {
			if txnContains(txn, acquisitions.match) {
				go leaving.Close()
			}
			return acquisitions.hook(ctx, txn, send)
		})
		join(leaving)
		require.ErrorIs(t, leaving.Stats().Err, locker.ErrClosed)
		require.Empty(t, logged())
	})
}

// A standby that can't take over because etcd is out of space says so once a minute, however many
// calls it has, and takes over once the alarm is cleared.
func TestWithLogger_OutOfSpace(t *testing.T) {
	type work = func(context.Context, int64) error
	for what, call := range map[string]func(ctx context.Context, c locker.Client, name string, fn work){
		"Lead": func(ctx context.Context, c locker.Client, name string, fn work) { c.Lead(ctx, name, "v", fn) },
		"Once": func(ctx context.Context, c locker.Client, name string, fn work) {
			c.Once(ctx, name, "v", time.Now(), fn)
		},
		"Schedule": func(ctx context.Context, c locker.Client, name string, fn work) {
			c.Schedule(ctx, name, "v", every(10*time.Second), func(ctx context.Context, _ time.Time, token int64) error {
				return fn(ctx, token)
			})
		},
		"Share": func(ctx context.Context, c locker.Client, name string, fn work) {
			c.Share(ctx, name, "v", 1, func(ctx context.Context, _ int, token int64) error { return fn(ctx, token) })
		},
	} {
		t.Run(what, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				var working atomic.Int64
				startTwo := func(c locker.Client) {
					for _, name := range []string{"a", "b"} {
						go call(t.Context(), c, name, func(ctx context.Context, _ int64) error {
							working.Add(1)
							defer working.Add(-1)
							<-ctx.Done()
							return ctx.Err()
						})
					}
					time.Sleep(30 * time.Second)
				}

				var logged bytes.Buffer
				handler := slog.NewTextHandler(&logged, &slog.HandlerOptions{Level: slog.LevelWarn})
				active := server.NewClient()
				startTwo(active)
				startTwo(server.NewClient(locker.WithLogger(slog.New(handler))))

				setNoSpaceAlarm(t, server, pb.AlarmRequest_ACTIVATE)
				require.NoError(t, active.Close())
				time.Sleep(110 * time.Second)
				require.Zero(t, working.Load())

				setNoSpaceAlarm(t, server, pb.AlarmRequest_DEACTIVATE)
				time.Sleep(2 * time.Minute)
				synctest.Wait()
				require.EqualValues(t, 2, working.Load())
				require.Equal(t, 2, strings.Count(logged.String(), `msg="locker: etcd is out of space"`), logged.String())
				require.NotContains(t, logged.String(), "partition worker failed")
			})
		})
	}
}
