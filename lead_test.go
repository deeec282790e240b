package locker_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// Lead calls fn again after a loss. If fn returns while the lock is held, Lead releases it and
// returns.
func TestLead(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c, other := server.NewClient(), server.NewClient()
		var tokens []int64
		var next <-chan locker.Report

		err := c.Lead(t.Context(), "name", "first", func(ctx context.Context, token int64) error {
			tokens = append(tokens, token)
			if len(tokens) == 3 {
				next = startLock(t.Context(), other, "name", "next")
				return errOwn
			}

			server.Delete("name")
			<-ctx.Done()
			require.ErrorIs(t, context.Cause(ctx), locker.ErrLost)
			return errors.New("Lead ignores errors after a loss")
		})

		require.Equal(t, errOwn, err)
		require.Len(t, tokens, 3)
		require.IsIncreasing(t, tokens)
		require.Greater(t, (<-next).Token, tokens[2])
	})
}

// Lead also campaigns again if the loss is discovered only during the release.
func TestLead_LossAtTheEnd(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		terms := 0
		err := server.NewClient().Lead(t.Context(), "name", "v", func(context.Context, int64) error {
			terms++
			if terms == 1 {
				server.Delete("name")
			}
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, 2, terms)
	})
}

func TestLead_SurvivesAnOutage(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		server.Freeze()

		led := start(func() error {
			return c.Lead(t.Context(), "name", "v", func(context.Context, int64) error { return errOwn })
		})
		time.Sleep(time.Minute)
		require.Empty(t, led)
		require.Positive(t, c.Stats().Refused, "at least one attempt should have failed")

		server.Thaw()
		require.Equal(t, errOwn, <-led)
	})
}

// Lead returns when its context is canceled, whether it is leading or waiting.
func TestLead_Canceled(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		ctx, cancel := context.WithCancel(t.Context())
		leads := 0
		var ended []<-chan error
		for range 2 {
			c := server.NewClient()
			ended = append(ended, start(func() error {
				return c.Lead(ctx, "name", "v", func(ctx context.Context, _ int64) error {
					leads++
					<-ctx.Done()
					return ctx.Err()
				})
			}))
		}

		cancel()
		for _, end := range ended {
			require.ErrorIs(t, <-end, context.Canceled)
		}
		require.Equal(t, 1, leads)
	})
}

// A sluggishContext takes a second to return its error, which holds up a goroutine that is reacting
// to its cancellation.
type sluggishContext struct{ context.Context }

func (c sluggishContext) Err() error {
	err := c.Context.Err()
	if err != nil {
		time.Sleep(time.Second)
	}
	return err
}

// A canceled candidate doesn't start to lead, even if it gets the lock before it can leave the
// queue.
func TestLead_ElectedWhileCanceled(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		rival := server.NewClient()
		held := mustLock(t, rival, "name", "rival")

		candidate := server.NewClient()
		ctx, cancel := context.WithCancelCause(t.Context())
		ended := start(func() error {
			return candidate.Lead(sluggishContext{ctx}, "name", "v", func(context.Context, int64) error {
				t.Error("the callback started after the context was canceled")
				return nil
			})
		})

		cancel(errOwn)
		require.NoError(t, held.Unlock())

		err := <-ended
		require.ErrorIs(t, err, context.Canceled)
		require.ErrorIs(t, err, errOwn)
		require.EqualValues(t, 1, candidate.Stats().Acquired, "the candidate should have been elected")
		mustLock(t, rival, "name", "rival")
	})
}

// Such a candidate has run no callback, so it doesn't wait for etcd to confirm the release.
func TestLead_ElectedWhileCanceledInAnOutage(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		rival := server.NewClient()
		held := mustLock(t, rival, "name", "rival")

		candidate := server.NewClient()
		ctx, cancel := context.WithCancel(t.Context())
		ended := start(func() error { return candidate.Lead(sluggishContext{ctx}, "name", "v", noWork) })

		cancel()
		require.NoError(t, held.Unlock())
		synctest.Wait()
		require.Equal(t, 1, candidate.Stats().Held, "the candidate should have been elected")
		server.Freeze()

		err := <-ended
		require.ErrorIs(t, err, context.Canceled)
		require.NotErrorIs(t, err, locker.ErrNoAnswer)

		server.Thaw()
		must(t, rival.WaitAtMost(time.Second).LockWait(t.Context(), "name", "rival", nil))
	})
}

// A checkedContext calls beforeErr each time its Err method is called.
type checkedContext struct {
	context.Context
	beforeErr func()
}

func (c *checkedContext) Err() error {
	c.beforeErr()
	return c.Context.Err()
}

// A candidate that is elected at its deadline waits for the release, but only for as long as a wait
// that has timed out.
func TestLead_ElectedAtTheDeadline(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		candidate := server.NewClient()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		expiresOnceElected := &checkedContext{ctx, func() {
			if candidate.Stats().Held == 1 && ctx.Err() == nil {
				<-ctx.Done()
				server.Freeze()
			}
		}}

		err := candidate.Lead(expiresOnceElected, "name", "v", notLocked)
		server.Thaw()

		require.ErrorIs(t, err, context.DeadlineExceeded)
		deadline, _ := ctx.Deadline()
		require.Equal(t, 250*time.Millisecond, time.Since(deadline))
	})
}

// Lead keeps retrying while etcd is out of space, because an operator can clear the alarm.
func TestLead_NoSpace(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		alarm := func(action pb.AlarmRequest_AlarmAction) {
			_, err := p.Leader().Alarm(t.Context(), &pb.AlarmRequest{
				Action:   action,
				Alarm:    pb.AlarmType_NOSPACE,
				MemberID: 1,
			})
			require.NoError(t, err)
		}
		c := p.newClient(t)

		alarm(pb.AlarmRequest_ACTIVATE)
		require.ErrorIs(t, c.Lock("name", "v", nil).Err, rpctypes.ErrNoSpace)

		ended := start(func() error {
			return c.Lead(t.Context(), "name", "v", noWork)
		})
		time.Sleep(time.Minute)
		require.Empty(t, ended)

		alarm(pb.AlarmRequest_DEACTIVATE)
		require.NoError(t, <-ended)
	})
}
