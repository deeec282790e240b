package locker_test

import (
	"context"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/lockertest"
)

// record returns the record of the job named "job".
func (p *proxy) record(t *testing.T) keys.Record {
	var kvs [keys.RecordKeys]*mvccpb.KeyValue
	for i, key := range keys.OfJob("job") {
		resp, err := p.Leader().Range(t.Context(), &pb.RangeRequest{Key: []byte(key)})
		require.NoError(t, err)
		if len(resp.Kvs) > 0 {
			kvs[i] = resp.Kvs[0]
			require.NotContains(t, string(kvs[i].Value), errOwn.Error())
		}
	}
	record, ok := keys.ParseRecord(kvs[0], kvs[1], kvs[2])
	require.True(t, ok)
	return record
}

// Only a run that returns nil is recorded as a success. A schedule change doesn't hide failures.
func TestSchedule_Record(t *testing.T) {
	withFleet(t, hourly, func(t *testing.T, f *fleet) {
		f.work = func(_ context.Context, r run) error {
			if r.at < 3*time.Hour {
				return errOwn
			}
			return nil
		}
		a := f.start("a")[0]
		f.until(time.Minute)
		record := f.server.record(t)
		require.Zero(t, record.Success)
		require.Zero(t, record.Attempt)
		require.WithinDuration(t, f.began.Add(time.Hour), record.Next, 0)

		f.until(150 * time.Minute)
		a.stop()
		f.times = every(24 * time.Hour)
		f.start("b")
		f.until(179 * time.Minute)
		record = f.server.record(t)
		require.Zero(t, record.Success)
		require.Equal(t, keys.Failed, record.Attempt.Outcome)
		require.WithinDuration(t, f.began.Add(time.Hour), record.FailingSince, time.Second)

		f.until(4 * time.Hour)
		require.Len(t, f.take(), 1, "the failing tick is still due")
		record = f.server.record(t)
		require.Equal(t, "b", record.Success.Value)
		require.Zero(t, record.FailingSince)
		require.WithinDuration(t, f.began.Add(24*time.Hour), record.Next, 0)
	})
}

func TestSchedule_RecordsAPanic(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		p.ttl = 600
		require.Panics(t, func() {
			p.newClient(t).Schedule(t.Context(), "job", "v", hourly, func(context.Context, time.Time, int64) error { panic(errOwn) })
		})
		record := p.record(t)
		require.Zero(t, record.Success)
		require.Equal(t, keys.Panicked, record.Attempt.Outcome)
		require.Equal(t, record.Attempt.Tick, record.Tick)
	})
}

// Once records failures and panics, but not a run that its caller has canceled.
func TestOnce_Record(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		c, tick := p.newClient(t), time.Now().UTC()
		ctx, cancel := context.WithCancel(t.Context())
		c.Once(ctx, "job", "v", tick, func(ctx context.Context, _ int64) error { cancel(); return ctx.Err() })
		require.False(t, p.record(t).Exists())

		_, err := c.Once(t.Context(), "job", "v", tick, func(context.Context, int64) error { return errOwn })
		require.Equal(t, errOwn, err)
		require.Equal(t, keys.Record{Attempt: keys.Attempt{Tick: tick, Ended: tick, Outcome: keys.Failed}, FailingSince: tick}, p.record(t))

		require.Panics(t, func() { c.Once(t.Context(), "job", "v", tick, func(context.Context, int64) error { panic(errOwn) }) })
		require.Equal(t, keys.Panicked, p.record(t).Attempt.Outcome)

		ran, err := c.Once(t.Context(), "job", "v", tick, func(context.Context, int64) error { time.Sleep(time.Minute); return nil })
		require.NoError(t, err)
		require.True(t, ran)
		require.Equal(t, keys.Success{Tick: tick, Began: tick, Ended: tick.Add(time.Minute), Value: "v"}, p.record(t).Success)
	})
}

// If etcd is unresponsive after a failed run, Once waits for one timeout, not two.
func TestOnce_FailsWhileEtcdIsUnresponsive(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c, began := server.NewClient(locker.WithTimeout(time.Second)), time.Now()
		_, err := c.Once(t.Context(), "job", "v", began, func(context.Context, int64) error { server.Freeze(); return errOwn })
		require.ErrorIs(t, err, errOwn)
		require.ErrorIs(t, err, locker.ErrNoAnswer)
		require.Less(t, time.Since(began), 1500*time.Millisecond)
		server.Thaw()
		require.NoError(t, server.NewClient().WaitAtMost(2*time.Second).Do(t.Context(), "job", "v", func(context.Context, int64) error { return nil }))
	})
}

type jittered struct {
	schedule interface{ Next(time.Time) time.Time }
	upTo     time.Duration
}

func (j jittered) Next(t time.Time) time.Time { return j.schedule.Next(t).Add(rand.N(j.upTo)) }

// Replicas that draw their own jitter run each tick once, at the recorded time.
func TestSchedule_Jitter(t *testing.T) {
	withFleet(t, jittered{hourly, 50 * time.Minute}.Next, func(t *testing.T, f *fleet) {
		f.start("a", "b", "c")
		for hour := range time.Duration(6) {
			f.until(hour*time.Hour + 55*time.Minute)
			next := f.server.record(t).Next.Sub(f.began)
			f.take()
			f.until(next + time.Second)
			require.Equal(t, []time.Duration{next}, f.take())
		}
	})
}

// A deploy interrupts a run of a schedule with an offset or with jitter.
func TestSchedule_DelayedTickIsCaughtUp(t *testing.T) {
	for name, schedule := range map[string]times{
		"offset": func(t time.Time) time.Time { return every(3 * time.Hour)(t).Add(7 * time.Minute) },
		"jitter": jittered{every(3 * time.Hour), 10 * time.Minute}.Next,
	} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, schedule, func(t *testing.T, f *fleet) {
				f.work = busy(20 * time.Minute)
				a := f.start("a")[0]
				f.until(6*time.Hour + 15*time.Minute)
				a.stop()
				require.Len(t, f.take(), 1)
				f.start("b")
				f.until(8 * time.Hour)
				require.Len(t, f.take(), 1)
			})
		})
	}
}

// The backoff has grown to ten minutes when a run fails just after the next tick. That tick doesn't
// wait for the backoff, with or without the record.
func TestSchedule_FailsAfterTheNextTick(t *testing.T) {
	for name, permitted := range map[string]string{"record": "job/.once/", "no record": "other"} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, hourly, func(t *testing.T, f *fleet) {
				f.server.addUser(t, "service", "job", "job/.once", permitted)
				f.work = func(_ context.Context, r run) error {
					if r.tick > time.Hour {
						return nil
					}
					if r.at > 109*time.Minute {
						time.Sleep(2*time.Hour + time.Second - r.at)
					}
					return errOwn
				}
				f.start("a")
				f.until(2*time.Hour + 12*time.Second)
				require.Equal(t, hours(2, 2), f.take())
			})
		})
	}
}

// A job that always fails is tried about 150 times a day, however many replicas there are.
func TestSchedule_RetriesPerDay(t *testing.T) {
	withFleet(t, every(24*time.Hour), func(t *testing.T, f *fleet) {
		f.work = func(context.Context, run) error { return errOwn }
		f.until(23*time.Hour + 59*time.Minute)
		f.start("a", "b")
		f.until(27 * time.Hour)
		early := f.tries
		f.until(30 * time.Hour)
		require.InDelta(t, 150, early+7*(f.tries-early), 15)
	})
}

// A user without permission for the record keeps running jobs, and etcd denies one request for each
// missing permission: the status, the run and the queue.
func TestJobs_WithoutPermissionForTheRecord(t *testing.T) {
	for denials, permitted := range map[int64][]string{3: {"job", "job/.once"}, 2: {"job", "job/.once", "job/.once/run"}} {
		for _, call := range []string{"Schedule", "Once"} {
			t.Run(call, func(t *testing.T) {
				behindProxy(t, func(t *testing.T, p *proxy) {
					p.addUser(t, "service", permitted...)
					var denied atomic.Int64
					c, err := locker.NewFromClient(t.Context(), p.etcd(t, func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
						err := invoke(ctx, method, req, reply, cc, opts...)
						if status.Code(err) == codes.PermissionDenied {
							denied.Add(1)
						}
						return err
					}), 600)
					require.NoError(t, err)
					defer c.Close()
					ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute+30*time.Second)
					defer cancel()
					tries := 0
					work := func(context.Context, int64) error {
						if tries++; tries%2 == 1 {
							return errOwn
						}
						return nil
					}
					if call == "Schedule" {
						err := c.Schedule(ctx, "job", "v", every(time.Minute), func(ctx context.Context, _ time.Time, token int64) error { return work(ctx, token) })
						require.ErrorIs(t, err, context.DeadlineExceeded)
					}
					for i := 0; call == "Once" && i < 30; i++ { // each tick fails, succeeds, and is skipped
						c.Once(ctx, "job", "v", time.Now().Add(time.Duration(i/3)), work)
					}
					require.Equal(t, 20, tries)
					require.Equal(t, denials+1, denied.Load()) // the first denial is retried with a new auth token
				})
			})
		}
	}
}
