package retry

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/member"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const ms = time.Millisecond

func within(d time.Duration) Limit {
	return Limit{Ctx: context.Background(), Deadline: time.Now().Add(d)}
}

// newSender returns a Sender for one member, which responds to every probe immediately.
func newSender(t *testing.T) *Sender { return newSenderWithTerm(t, func() uint64 { return 1 }) }

// newSenderWithTerm is like newSender, for a cluster whose Raft term can change.
func newSenderWithTerm(t *testing.T, term func() uint64) *Sender {
	var tasks syncutil.Group
	t.Cleanup(tasks.Wait)

	members := member.NewSet(member.Config{
		Life:      t.Context(),
		Tasks:     &tasks,
		Log:       slog.New(slog.DiscardHandler),
		Term:      term,
		Endpoints: func() []string { return []string{"a"} },
		Dial:      func(string, bool) (member.Connection, error) { return member.Connection{}, nil },
		Probe: func(context.Context, *member.Route) (member.Reply, error) {
			return member.Reply{Member: 1, Term: term()}, nil
		},
	})
	require.NoError(t, members.Start())
	return &Sender{Members: members}
}

// never is a send function that hangs until its context is done.
func never(ctx context.Context, _ *member.Route) (int, error) {
	<-ctx.Done()
	return 0, ctx.Err()
}

// respondsAfter returns a send function that takes the given time, even if its context is done.
func respondsAfter(took time.Duration, err error) func(context.Context, *member.Route) (int, error) {
	return func(context.Context, *member.Route) (int, error) {
		time.Sleep(took)
		return 0, err
	}
}

// A response scripts what one attempt returns, and after how long. If hangs is set, the attempt
// first waits for its context to be done.
type response struct {
	after time.Duration
	err   error
	hangs bool
}

// await blocks until the response is due, and returns its error.
func (r response) await(ctx context.Context) error {
	if r.hangs {
		<-ctx.Done()
		time.Sleep(r.after)
		return ctx.Err()
	}

	time.Sleep(r.after)
	return rpctypes.Error(r.err)
}

// All probes succeed immediately here, so the backstop is the only reason to resend. With a limit
// of 4 s, it applies after backstop.
func TestDo_RetriesAndResends(t *testing.T) {
	const backstop = (4*time.Second + 25*ms) / 2
	hangs := response{hangs: true}
	unknown := response{err: rpctypes.ErrGRPCTimeout} // etcd may have applied the request

	for _, c := range []struct {
		name      string
		responses []response      // the last one repeats
		sent      []time.Duration // expected times of the attempts
		took      time.Duration
		err       error
		pending   bool
	}{
		{
			name:      "prompt response",
			responses: []response{{after: ms}},
			sent:      []time.Duration{0},
			took:      ms,
		},
		{
			name:      "slow response",
			responses: []response{{after: backstop - 1}},
			sent:      []time.Duration{0},
			took:      backstop - 1,
		},
		{
			name:      "lost request",
			responses: []response{hangs, {after: ms}},
			sent:      []time.Duration{0, backstop},
			took:      backstop + ms,
			pending:   true,
		},
		{
			name:      "first attempt responds first",
			responses: []response{{after: backstop + ms}, hangs},
			sent:      []time.Duration{0, backstop},
			took:      backstop + ms,
			pending:   true,
		},
		{
			name:      "first attempt returns last",
			responses: []response{{after: 5 * ms, hangs: true}, {after: ms}},
			sent:      []time.Duration{0, backstop},
			took:      backstop + 6*ms,
			pending:   true,
		},
		{
			name:      "first attempt fails after the resend",
			responses: []response{{after: backstop + ms, err: rpctypes.ErrGRPCTimeout}, {after: time.Second}},
			sent:      []time.Duration{0, backstop},
			took:      backstop + time.Second,
			pending:   true,
		},
		{
			name:      "no response",
			responses: []response{hangs},
			sent:      []time.Duration{0, backstop},
			took:      4 * time.Second,
			err:       failure.ErrNoAnswer,
			pending:   true,
		},
		{
			name:      "lost retry",
			responses: []response{unknown, hangs, {}},
			sent:      []time.Duration{0, 10 * ms, backstop + 5*ms},
			took:      backstop + 5*ms,
			pending:   true,
		},
		{
			name:      "backoff",
			responses: []response{unknown},
			sent: []time.Duration{
				0, 10 * ms, 30 * ms, 70 * ms, 150 * ms, 310 * ms,
				560 * ms, 810 * ms, 1060 * ms, 1310 * ms, 1560 * ms, 1810 * ms, 2060 * ms,
				2310 * ms, 2560 * ms, 2810 * ms, 3060 * ms, 3310 * ms, 3560 * ms, 3810 * ms,
			},
			took:    4 * time.Second,
			err:     rpctypes.ErrTimeout,
			pending: true,
		},
		{
			name:      "transient error with no effect",
			responses: []response{{err: rpctypes.ErrGRPCNoLeader}, {}},
			sent:      []time.Duration{0, 10 * ms},
			took:      10 * ms,
		},
		{
			name:      "transient error with an unknown effect",
			responses: []response{unknown, {}},
			sent:      []time.Duration{0, 10 * ms},
			took:      10 * ms,
			pending:   true,
		},
		{
			name:      "transient error while another attempt hangs",
			responses: []response{hangs, {err: rpctypes.ErrGRPCNoLeader}, {}},
			sent:      []time.Duration{0, backstop, backstop + 10*ms},
			took:      backstop + 10*ms,
			pending:   true,
		},
		{
			name:      "permanent error",
			responses: []response{{err: rpctypes.ErrGRPCPermissionDenied}},
			sent:      []time.Duration{0},
			took:      0,
			err:       rpctypes.ErrPermissionDenied,
		},
		{
			name:      "response arrives too late",
			responses: []response{{err: failure.ErrTooLate}},
			sent:      []time.Duration{0},
			took:      0,
			err:       failure.ErrTooLate,
			pending:   true,
		},
		{
			name:      "permanent error with an unknown effect",
			responses: []response{{err: rpctypes.ErrGRPCNoSpace}},
			sent:      []time.Duration{0},
			took:      0,
			err:       rpctypes.ErrNoSpace,
			pending:   true,
		},
		{
			name:      "permanent error after an unknown effect",
			responses: []response{unknown, {err: rpctypes.ErrGRPCLeaseNotFound}},
			sent:      []time.Duration{0, 10 * ms},
			took:      10 * ms,
			err:       rpctypes.ErrLeaseNotFound,
			pending:   true,
		},
		{
			name:      "permanent error while another attempt hangs",
			responses: []response{hangs, {err: rpctypes.ErrGRPCTooManyOps}},
			sent:      []time.Duration{0, backstop},
			took:      backstop,
			err:       rpctypes.ErrTooManyOps,
			pending:   true,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sender := newSender(t)
				sender.Members.Responded()

				start := time.Now()
				var n, running atomic.Int64
				sent := make([]time.Duration, len(c.sent))
				r := Do(within(4*time.Second), sender, func(ctx context.Context, _ *member.Route) (int, error) {
					running.Add(1)
					defer running.Add(-1)

					i := int(n.Add(1)) - 1
					if i < len(sent) {
						sent[i] = time.Since(start)
					}

					attempt := c.responses[min(i, len(c.responses)-1)]
					if err := attempt.await(ctx); err != nil {
						return 0, err
					}
					return i + 1, nil
				})

				require.Equal(t, c.took, time.Since(start))
				require.Equal(t, c.sent, sent)
				require.EqualValues(t, len(c.sent), n.Load())
				require.Zero(t, running.Load())
				require.ErrorIs(t, r.Err, c.err)
				require.Equal(t, c.err == nil, r.Value > 0)
				require.Equal(t, c.pending, r.Pending)
			})
		})
	}
}

// The backstop applies once per request, even if an election causes another resend after it.
func TestDo_OneBackstopDespiteAnElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var attempts, elections atomic.Uint64
		sender := newSenderWithTerm(t, func() uint64 { return 1 + elections.Load() })
		sender.Members.Responded()

		r := Do(within(4*time.Second), sender, func(ctx context.Context, route *member.Route) (int, error) {
			attempt := attempts.Add(1)
			if attempt == 2 {
				elections.Add(1)
			}
			return never(ctx, route)
		})

		require.ErrorIs(t, r.Err, failure.ErrNoAnswer)
		require.EqualValues(t, 3, attempts.Load())
	})
}

func TestDo_ReturnsWhenContextIsCanceled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sender := newSender(t)
		cause := errors.New("cancelled")
		ctx, cancel := context.WithCancelCause(t.Context())
		time.AfterFunc(100*ms, func() { cancel(cause) })

		start := time.Now()
		limit := Limit{Ctx: ctx, Deadline: start.Add(time.Second)}
		var attempts atomic.Int64
		r := Do(limit, sender, func(ctx context.Context, route *member.Route) (int, error) {
			attempt := attempts.Add(1)
			if attempt == 1 {
				return 0, rpctypes.ErrTimeout
			}
			return never(ctx, route)
		})

		require.Equal(t, 100*ms, time.Since(start))
		require.ErrorIs(t, r.Err, cause)
		require.ErrorIs(t, r.Err, rpctypes.ErrTimeout)
		require.True(t, r.Pending)
	})
}

// A request that times out without an error of its own quotes the text of another request's error,
// but is not classified by it.
func TestDo_LastErrorOfTheClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sender := newSender(t)
		sender.Members.Failed(rpctypes.ErrPermissionDenied)
		err := Do(within(ms), sender, never).Err
		require.ErrorContains(t, err, "permission denied")
		require.Equal(t, failure.Class{Transient: true}, failure.Classify(err))

		sender.Members.Responded()
		err = Do(within(ms), sender, never).Err
		require.Equal(t, failure.ErrNoAnswer, err)
	})
}

// Retries ask a partitioned member to reject them. If no member has an etcd leader, the client soon
// stops polling.
func TestDo_RetriesRequireALeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sender := newSender(t)
		sender.Members.Responded()

		var required []bool
		r := Do(within(time.Second), sender, func(ctx context.Context, _ *member.Route) (int, error) {
			md, _ := metadata.FromOutgoingContext(ctx)
			requiresLeader := len(md.Get(rpctypes.MetadataRequireLeaderKey)) > 0
			required = append(required, requiresLeader)
			if len(required) < 6 {
				return 0, rpctypes.ErrNoLeader
			}
			return 0, nil
		})

		require.NoError(t, r.Err)
		require.Equal(t, []bool{false, true, true, true, true, false}, required)
	})
}

// Writes take most of the time limit, but reads are fast. Once the client has seen that, it no
// longer takes such a write for lost.
func TestDo_NoBackstopWhileSlowIsUsual(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sender := newSender(t)
		for range 50 {
			r := Do(within(5*time.Second), sender, func(ctx context.Context, _ *member.Route) (int, error) {
				syncutil.Sleep(ctx, 4*time.Second)
				return 0, ctx.Err()
			})
			require.NoError(t, r.Err)
		}

		_, resends := sender.Members.Stats()
		require.LessOrEqual(t, int(resends), 4)
	})
}

// busyEtcd serves requests one at a time, including those that the client has abandoned.
type busyEtcd struct {
	start time.Time

	mu     sync.Mutex    // guards the fields below
	done   time.Duration // when the backlog will be cleared, relative to start
	behind time.Duration // when the last request delayed over 1 s completes, relative to start
}

func (e *busyEtcd) request(ctx context.Context, _ *member.Route) (struct{}, error) {
	const work = 7500 * time.Microsecond

	e.mu.Lock()
	e.done = max(e.done, time.Since(e.start)) + work
	wait := e.done - time.Since(e.start)
	if wait > time.Second {
		e.behind = e.done
	}
	e.mu.Unlock()

	syncutil.Sleep(ctx, wait)
	return struct{}{}, ctx.Err()
}

// 200 clients use three quarters of etcd's capacity, and etcd stalls for ten seconds. It must be
// able to catch up despite whatever the clients have resent meanwhile.
func TestDo_LetsAnOverloadedClusterRecover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		etcd := &busyEtcd{start: time.Now(), done: 10 * time.Second}

		var clients sync.WaitGroup
		for i := range time.Duration(200) {
			clients.Go(func() {
				time.Sleep(i * 10 * ms)
				sender := newSender(t)
				for time.Since(etcd.start) < 2*time.Minute {
					r := Do(within(time.Minute), sender, etcd.request)
					assert.NoError(t, r.Err)
					time.Sleep(2 * time.Second)
				}
			})
		}
		clients.Wait()

		require.Less(t, etcd.behind, time.Minute)
	})
}

func TestDelay_FollowsResponseLatency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sender := newSender(t)
		do := func(took time.Duration, err error) {
			Do(within(200*ms), sender, respondsAfter(took, err))
		}
		require.Equal(t, 25*ms, sender.Members.Delay())

		do(16*ms, nil)
		require.Equal(t, 32*ms, sender.Members.Delay())

		for range 50 {
			do(16*ms, nil)
			do(ms, rpctypes.ErrPermissionDenied)
		}
		require.InDelta(t, 64*ms, sender.Members.Delay(), float64(ms))
	})
}

// Many requests wait out an election together. That must not inflate the estimate by seconds.
func TestDelay_AfterAnElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sender := newSender(t)
		var all sync.WaitGroup
		for range 20 {
			all.Go(func() { Do(within(time.Minute), sender, respondsAfter(2*time.Second, nil)) })
		}
		all.Wait()

		require.LessOrEqual(t, sender.Members.Delay(), 400*ms)
	})
}

// Responses take 30 ms. Even with only one sample, waiting twice as long doesn't count as
// unresponsive, and neither does being idle.
func TestUnresponsive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sender := newSender(t)
		Do(within(200*ms), sender, respondsAfter(30*ms, nil))
		time.Sleep(time.Minute)

		sender.Members.BeginRequest()
		time.Sleep(60 * ms)
		require.False(t, sender.Members.Unresponsive(time.Time{}))

		time.Sleep(time.Second)
		require.True(t, sender.Members.Unresponsive(time.Time{}))
		require.False(t, sender.Members.Unresponsive(time.Now()))
	})
}

// Silence adds up over requests that time out, until etcd responds or the client goes idle.
func TestSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sender := newSender(t)
		Do(within(time.Second), sender, never)
		Do(within(time.Second), sender, never)
		require.Equal(t, 2*time.Second, sender.Members.Silence())

		time.Sleep(time.Minute)
		Do(within(time.Second), sender, never)
		require.Equal(t, time.Second, sender.Members.Silence())

		Do(within(time.Second), sender, respondsAfter(ms, nil))
		require.Zero(t, sender.Members.Silence())
	})
}

// An attempt that was never sent can't have been applied.
func TestDo_NothingIsPendingBeforeTheFirstAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sender := newSender(t)
		sender.Prepare = func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		}

		r := Do(within(time.Second), sender, never)
		require.Equal(t, Result[int]{Err: failure.ErrNoAnswer}, r)
	})
}

// A login that fails before a retry says nothing about the attempt that was already sent.
func TestDo_StillPendingAfterAFailedLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var loginErr error
		sender := newSender(t)
		sender.Prepare = func(context.Context) error { return loginErr }

		r := Do(within(time.Second), sender, func(context.Context, *member.Route) (int, error) {
			loginErr = rpctypes.ErrAuthFailed
			return 0, rpctypes.ErrTimeout
		})
		require.Equal(t, Result[int]{Err: rpctypes.ErrAuthFailed, Pending: true}, r)
	})
}
