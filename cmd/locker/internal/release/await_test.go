package release

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

func init() { etcd.IgnoreSuspension() }

// A scene is a cluster with two clients: the holder of the lock "job", and an operator.
type scene struct {
	cluster    *memetcd.Cluster
	holderLink *simnet.Link
	holder     locker.Client
	operator   *connect.Conn
}

// newScene starts a cluster and its two clients. The holder has yet to acquire the lock.
func newScene(t *testing.T, seed uint64, ttl time.Duration) *scene {
	// Like etcd, the cluster revokes a lease some time after it has expired.
	expireLate := func() time.Duration { return 500 * time.Millisecond }
	s := &scene{cluster: memetcd.New(memetcd.Config{Members: 3, ExpireLate: expireLate})}
	t.Cleanup(s.cluster.Close)
	t.Cleanup(func() { time.Sleep(10 * time.Minute) }) // let in-flight messages arrive

	network := simnet.New(s.cluster, seed)
	client := func(name string) (locker.Client, *simnet.Link) {
		link := network.Link(name, time.Millisecond)
		config := clientv3.Config{Endpoints: []string{"a:1", "b:1", "c:1"}, DialOptions: link.DialOptions()}
		c, err := locker.NewFromConfig(context.Background(), config, int64(ttl.Seconds()))
		require.NoError(t, err)
		t.Cleanup(func() { c.Close() })
		return c, link
	}

	s.holder, s.holderLink = client("holder")
	operator, _ := client("operator")
	s.operator = new(connect.Settings).NewConn(operator)
	return s
}

// overwrite overwrites the lock's key as TakeAway does, and returns the previous holder.
func (s *scene) overwrite(t *testing.T) state.Holder {
	c := s.operator
	h, err := state.Lock(t.Context(), c, "job")
	require.NoError(t, err)

	own, err := c.Etcd.GrantUnrenewed(c.Etcd.Within(t.Context()), time.Hour, keys.PlaceholderTag)
	require.NoError(t, err)
	require.NoError(t, changeIfUnmodified(c, h, keys.Put("job", "operator", own)))
	return h
}

// The holder has stopped by the time the lock is released, regardless of when it is partitioned and
// when etcd elects a new leader.
func TestAwaitStop_HolderHasStopped(t *testing.T) {
	for seed := range uint64(60) {
		simnet.Run(t, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			ttl := []time.Duration{3 * time.Second, 15 * time.Second, time.Minute}[seed%3]

			s := newScene(t, seed, ttl)
			r := s.holder.Lock("job", "holder", nil)
			require.NoError(t, r.Err)
			time.Sleep(random.N(ttl / 2))

			var faults sync.WaitGroup
			defer faults.Wait()
			after := func(d time.Duration, fault func()) {
				faults.Go(func() {
					time.Sleep(d)
					fault()
				})
			}
			if seed%2 == 0 {
				after(random.N(ttl/3), func() { s.holderLink.Freeze(2 * ttl) })
			} else {
				s.holderLink.Freeze(2 * ttl)
			}
			for range random.IntN(3) {
				after(random.N(ttl), s.cluster.ElectLeader)
			}

			h := s.overwrite(t)
			began := time.Now()
			stuck := awaitStop(s.operator.Etcd, "job", h.Lease, ttl)

			require.False(t, r.Held(), "seed %d: released after %v", seed, time.Since(began))
			require.LessOrEqual(t, time.Since(began), longestWait(ttl), "seed %d", seed)
			require.False(t, stuck, "seed %d: a partitioned holder is not stuck", seed)
		})
	}
}

// A keepalive doesn't prove that the holder has noticed the loss: it may be partitioned before its
// next check.
func TestAwaitStop_PartitionAfterKeepalive(t *testing.T) {
	simnet.Run(t, func(t *testing.T) {
		const ttl = time.Minute
		s := newScene(t, 1, ttl)
		c := s.operator.Etcd
		lease, err := c.GrantUnrenewed(c.Within(t.Context()), ttl, 1)
		require.NoError(t, err)
		time.Sleep(10 * time.Second)

		began := time.Now()
		time.AfterFunc(5*time.Second, func() {
			s.cluster.Leader().KeepAlive(context.Background(), &pb.LeaseKeepAliveRequest{ID: lease})
		})
		awaitStop(c, "job", lease, ttl)
		require.GreaterOrEqual(t, time.Since(began), 5*time.Second+ttl)
	})
}

// A holder that reaches etcd loses the lock within two thirds of its TTL, even after an election.
func TestAwaitStop_ConnectedHolder(t *testing.T) {
	for _, election := range []bool{false, true} {
		t.Run(fmt.Sprint("election=", election), func(t *testing.T) {
			simnet.Run(t, func(t *testing.T) {
				const ttl = time.Minute
				s := newScene(t, 1, ttl)
				r := s.holder.Lock("job", "holder", nil)
				time.Sleep(3 * time.Second)

				h := s.overwrite(t)
				began := time.Now()
				if election {
					time.AfterFunc(25*time.Second, s.cluster.ElectLeader)
				}

				stuck := awaitStop(s.operator.Etcd, "job", h.Lease, ttl)
				require.True(t, stuck, "a holder that keeps renewing its lease is reported as stuck")
				require.False(t, r.Held())
				require.Less(t, time.Since(began), 2*ttl/3+stopGrace)
			})
		})
	}
}

// A holder that stops as soon as it notices the loss is not stuck, even if it notices late because
// it has only just acquired the lock. One that takes as long as a stuck `locker run` is.
func TestAwaitStop_Late(t *testing.T) {
	// The holder's lease is older than its lock by idle, as after a wait in the queue.
	stuck := func(ttl, idle, age, stopping time.Duration) (stuck bool) {
		simnet.Run(t, func(t *testing.T) {
			s := newScene(t, 1, ttl)
			require.NoError(t, s.holder.Lock("other", "holder", nil).Err)
			time.Sleep(idle)
			r := s.holder.Lock("job", "holder", nil)
			require.NoError(t, r.Err)
			time.Sleep(age)

			var holding sync.WaitGroup
			defer holding.Wait()
			holding.Go(func() {
				<-r.Done
				time.Sleep(stopping)
				s.holder.Close()
			})

			h := s.overwrite(t)
			stuck = awaitStop(s.operator.Etcd, "job", h.Lease, ttl)
		})
		return stuck
	}

	for _, ttl := range []time.Duration{15 * time.Second, time.Minute} {
		for age := time.Second / 2; age < ttl/3; age += time.Second {
			for _, idle := range []time.Duration{0, 10 * ttl} {
				require.False(t, stuck(ttl, idle, age, 100*time.Millisecond),
					"TTL %v, idle for %v, held for %v", ttl, idle, age)
			}
		}
		require.True(t, stuck(ttl, 0, time.Second, killTimeout), "TTL %v, a new holder", ttl)
		require.True(t, stuck(ttl, 0, ttl+time.Second, killTimeout), "TTL %v, an old holder", ttl)
	}
}

// If the response to the overwrite is late, the resent request must not mistake the first request's
// write for a new holder. A real new holder is left alone.
func TestChangeIfUnmodified_Duplicate(t *testing.T) {
	simnet.Run(t, func(t *testing.T) {
		s := newScene(t, 1, time.Minute)
		require.NoError(t, s.holder.Lock("job", "holder", nil).Err)
		h, err := state.Lock(t.Context(), s.operator, "job")
		require.NoError(t, err)
		limit := s.operator.Etcd.Within(t.Context())
		own, err := s.operator.Etcd.GrantUnrenewed(limit, time.Hour, keys.PlaceholderTag)
		require.NoError(t, err)

		for range 2 {
			require.NoError(t, changeIfUnmodified(s.operator, h, keys.Put("job", "operator", own)))
		}

		err = changeIfUnmodified(s.operator, h, keys.Put("job", "another operator", h.Lease))
		require.Equal(t, exit.Busy, exit.StatusOf(err))
		err = Delete(s.operator, h)
		require.Equal(t, exit.Busy, exit.StatusOf(err))
	})
}
