package locker_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/syncutil"
	"github.com/PumpkinSeed/locker/lockertest"
)

// foreignErrors are errors of other calls, which errgroup makes the cause of a cancellation.
var foreignErrors = []error{
	rpctypes.ErrLeaseNotFound,
	rpctypes.ErrPermissionDenied,
	rpctypes.ErrRequestTooLarge,
	rpctypes.ErrNoLeader,
	locker.ErrLost,
	locker.ErrClosed,
	locker.ErrNoAnswer,
	locker.ErrInvalidValue,
	locker.LockNotFound{},
	locker.LockDenied{},
}

// matches reports whether a caller that tests err for one of the foreignErrors finds it.
func matches(err, target error) bool {
	switch target.(type) {
	case locker.LockNotFound:
		return errors.As(err, new(locker.LockNotFound))
	case locker.LockDenied:
		return errors.As(err, new(locker.LockDenied))
	}
	return errors.Is(err, target)
}

// A cancelable is a call that takes a context. It uses the name "a".
type cancelable struct {
	behind     []string // the acquirers that it can find in its way
	verdict    error    // what it returns if its lock is gone; the test gives it a detached lock
	omitsCause bool     // it returns only the context's error
	call       func(context.Context, *canceler) error
}

// cancelables omits the methods of Semaphore and RWLock that only add a callback to one of these.
var cancelables = map[string]cancelable{
	"TryLock": {behind: []string{"lock"}, call: func(ctx context.Context, c *canceler) error {
		return tried(c.TryLock(ctx, "a", "v"))
	}},
	"LockWait": {behind: []string{"lock"}, call: func(ctx context.Context, c *canceler) error {
		return unlocked(c.LockWait(ctx, "a", "v", nil))
	}},
	"TryDo": {call: func(ctx context.Context, c *canceler) error {
		return errOf(c.TryDo(ctx, "a", "v", noWork))
	}},
	"Do": {call: func(ctx context.Context, c *canceler) error {
		return c.Do(ctx, "a", "v", noWork)
	}},
	"DoAll": {behind: []string{"lock"}, call: func(ctx context.Context, c *canceler) error {
		return c.DoAll(ctx, []string{"0", "a", "b"}, "v", noWorkAll)
	}},
	"Lead": {behind: []string{"lock"}, call: func(ctx context.Context, c *canceler) error {
		// Losing the first term makes the client campaign again.
		terms := 0
		return c.Lead(ctx, "a", "v", func(context.Context, int64) error {
			terms++
			if terms == 1 {
				c.server.Delete("a")
			}
			return nil
		})
	}},
	"Semaphore.TryLock": {behind: []string{"slot"}, call: func(ctx context.Context, c *canceler) error {
		return tried(c.Semaphore("a", 2).TryLock(ctx, "v"))
	}},
	"Semaphore.LockWait": {behind: []string{"slot"}, call: func(ctx context.Context, c *canceler) error {
		return unlocked(c.Semaphore("a", 1).LockWait(ctx, "v"))
	}},
	"ReadLock.TryLock": {behind: []string{"writer"}, call: func(ctx context.Context, c *canceler) error {
		return tried(c.ReadLock("a").TryLock(ctx, "v"))
	}},
	"ReadLock.LockWait": {behind: []string{"writer"}, call: func(ctx context.Context, c *canceler) error {
		return unlocked(c.ReadLock("a").LockWait(ctx, "v"))
	}},
	"WriteLock.TryLock": {behind: []string{"writer"}, call: func(ctx context.Context, c *canceler) error {
		return tried(c.WriteLock("a").TryLock(ctx, "v"))
	}},
	"WriteLock.LockWait": {behind: []string{"reader", "writer"}, call: func(ctx context.Context, c *canceler) error {
		return unlocked(c.WriteLock("a").LockWait(ctx, "v"))
	}},
	"Once": {behind: []string{"lock"}, call: func(ctx context.Context, c *canceler) error {
		return errOf(c.Once(ctx, "a", "v", time.Now(), noWork))
	}},
	"Schedule": {omitsCause: true, call: func(ctx context.Context, c *canceler) error {
		run := func(context.Context, time.Time, int64) error { return nil }
		return c.Schedule(ctx, "a", "v", every(maxTrial), run)
	}},
	"Share": {omitsCause: true, call: func(ctx context.Context, c *canceler) error {
		return c.Share(ctx, "a", "v", 1, noSlotWork)
	}},
	"FollowShare": {omitsCause: true, call: func(ctx context.Context, c *canceler) error {
		return c.FollowShare(ctx, "a", func(map[int]string) error { return nil })
	}},
	"Follow": {omitsCause: true, call: func(ctx context.Context, c *canceler) error {
		return c.Follow(ctx, "a", func(locker.Holder) error { return nil })
	}},
	"Holders": {call: func(ctx context.Context, c *canceler) error {
		return errOf(c.Holders(ctx, ""))
	}},
	"Holder": {verdict: locker.LockNotFound{}, call: func(ctx context.Context, c *canceler) error {
		return errOf(c.Holder(ctx, "a"))
	}},
	"Detach": {call: func(ctx context.Context, c *canceler) error {
		token, err := c.Lock("a", "v", nil).Detach(ctx, time.Hour)
		if err != nil {
			return err
		}
		return c.other.Release(context.Background(), "a", token)
	}},
	"Extend": {verdict: locker.ErrLost, call: func(ctx context.Context, c *canceler) error {
		return errOf(c.Extend(ctx, "a", c.token))
	}},
	"Release": {verdict: locker.ErrLost, call: func(ctx context.Context, c *canceler) error {
		return c.Release(ctx, "a", c.token)
	}},
	"Release to a waiter": {verdict: locker.ErrLost, call: func(ctx context.Context, c *canceler) error {
		start(func() error { return c.other.Do(context.Background(), "a", "v", noWork) })
		return c.Release(ctx, "a", c.token)
	}},
	"NewFromConfig": {omitsCause: true, call: func(ctx context.Context, c *canceler) error {
		client, err := locker.NewFromConfig(ctx, c.config, 15)
		time.AfterFunc(roundTrip, func() { client.Close() })
		return err
	}},
}

// unlocked releases r's lock, if it has one, and returns r.Err.
func unlocked(r locker.Report) error {
	r.Unlock()
	return r.Err
}

func errOf[T any](_ T, err error) error { return err }

// Every call is canceled at each of its requests, with causes that wrap other calls' errors. The
// cause shows up in the call's error, and has no other effect.
func TestCause(t *testing.T) {
	for what, call := range cancelables {
		for _, behind := range slices.Concat([]string{"no one"}, call.behind) {
			t.Run(what+" behind "+behind, func(t *testing.T) {
				simulate(t, func(t *testing.T, server *lockertest.Server) {
					c := newCanceler(t, server)
					for _, foreign := range foreignErrors {
						c.cancelEverywhere(t, what, behind, foreign)
					}
				})
			})
		}
	}
}

// A canceler is a client that cancels a context at a chosen point. There is a point before each
// request or stream, and one after etcd has applied each request.
type canceler struct {
	locker.Client
	config    clientv3.Config
	bystander locker.Report // a lock of the same client
	warnings  strings.Builder

	server *lockertest.Server
	etcd   *clientv3.Client
	other  locker.Client
	token  int64 // of the detached lock

	pointsLeft atomic.Int64
	cancel     atomic.Pointer[func()] // called when pointsLeft reaches 0
}

func newCanceler(t *testing.T, server *lockertest.Server) *canceler {
	c := &canceler{server: server, config: server.Config(), etcd: server.Etcd(), other: server.NewClient()}

	request := func(ctx context.Context, _ any, send func() error) error {
		c.passPoint(ctx)
		err := send()
		c.passPoint(ctx)
		return cmp.Or(ctx.Err(), err)
	}
	stream := func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string,
		open grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		c.passPoint(ctx)
		return open(ctx, desc, cc, method, opts...)
	}
	c.config.DialOptions = append(c.config.DialOptions, intercept(request), grpc.WithChainStreamInterceptor(stream))

	var err error
	log := slog.New(slog.NewTextHandler(&c.warnings, &slog.HandlerOptions{Level: slog.LevelWarn}))
	c.Client, err = locker.NewFromConfig(context.Background(), c.config, 15, locker.WithLogger(log))
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })

	c.bystander = mustLock(t, c.Client, "bystander", "v")
	return c
}

func (c *canceler) passPoint(ctx context.Context) {
	left := c.pointsLeft.Add(-1)
	if left == 0 {
		cancel := *c.cancel.Load()
		cancel()
		syncutil.Sleep(ctx, roundTrip) // the cancellation overtakes the request
	}
}

// cancelEverywhere cancels a call at one point after another, and checks the results.
func (c *canceler) cancelEverywhere(t *testing.T, what, behind string, foreign error) {
	call := cancelables[what]
	cause := fmt.Errorf("%w: %w", errOwn, foreign)

	sawCause := false
	for point := int64(1); ; point++ {
		reached, err := c.cancelAt(t, point, call, behind, cause)
		trial := fmt.Sprintf("canceled at point %d with %q: %v", point, foreign, err)
		require.NoError(t, c.bystander.Cause(), trial)
		require.NotContains(t, c.warnings.String(), errOwn.Error(), trial)
		require.Equal(t, []string{"bystander"}, c.awaitCleanup(t), trial)
		if !reached {
			break
		}

		lostTerm := what == "Lead" && strings.Contains(fmt.Sprint(err), "unlock")
		if err == nil || lostTerm {
			continue // the call was already releasing its lock
		}
		require.ErrorIs(t, err, context.Canceled, trial)

		hasCause := strings.Contains(err.Error(), cause.Error())
		sawCause = sawCause || hasCause
		require.Equal(t, hasCause, errors.Is(err, errOwn), trial)

		for _, target := range foreignErrors {
			metHolder := target == locker.LockDenied{} && behind != "no one"
			closedItself := target == locker.ErrClosed && what == "NewFromConfig"
			if metHolder || closedItself {
				continue
			}
			want := hasCause && target == foreign && target != call.verdict
			require.Equal(t, want, matches(err, target), "%s: whether it matches %q", trial, target)
		}
	}
	require.Equal(t, !call.omitsCause, sawCause, "whether errors include the cause")
}

// maxTrial is when cancelAt stops a long-running call. By then, Share has started its worker.
const maxTrial = 4 * time.Second

// cancelAt makes one call, and reports whether it got as far as the given point.
func (c *canceler) cancelAt(
	t *testing.T, point int64, call cancelable, behind string, cause error,
) (reached bool, err error) {
	if acquire := acquirers[behind]; acquire != nil {
		held := must(t, acquire(t.Context(), c.other))
		time.AfterFunc(3*roundTrip, func() { held.Unlock() })
	}
	if call.verdict != nil {
		c.token, err = mustLock(t, c.other, "a", "v").Detach(t.Context(), time.Hour)
		require.NoError(t, err)
		defer c.other.Release(t.Context(), "a", c.token)
	}

	ctx, cancelCause := context.WithCancelCause(t.Context())
	cancel := func() { cancelCause(cause) }
	time.AfterFunc(maxTrial, cancel)
	c.cancel.Store(&cancel)
	c.pointsLeft.Store(point)

	err = call.call(ctx, c)
	left := c.pointsLeft.Swap(0)

	synctest.Sleep(4 * roundTrip) // for the requests in flight, and the holder's release
	return left <= 0, err
}

// awaitCleanup gives the client a TTL to delete its leftovers, and returns the keys with a lease.
func (c *canceler) awaitCleanup(t *testing.T) (keys []string) {
	for began := time.Now(); ; time.Sleep(time.Second) {
		resp, err := c.etcd.Get(t.Context(), "", clientv3.WithPrefix())
		require.NoError(t, err)

		keys = nil
		for _, kv := range resp.Kvs {
			if kv.Lease != 0 {
				keys = append(keys, string(kv.Key))
			}
		}
		if len(keys) == 1 || time.Since(began) >= lockertest.TTL {
			return keys
		}
	}
}
