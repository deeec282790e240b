package simulation

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// In the tests in this file, request handlers limit their calls to a downstream API with a
// semaphore. The cluster is healthy.
const (
	apiTime      = 100 * time.Millisecond // how long a call holds its slot
	apiWait      = time.Second            // how long it waits for one
	apiRoundTrip = 7 * time.Millisecond   // to etcd, unless a test says otherwise
)

// An api is the semaphore that limits the calls, on its own cluster.
type api struct {
	slots      int
	period     time.Duration // how long calls keep arriving once a backlog has had time to build up
	commitTime time.Duration // how much longer a write takes than a read

	t       *testing.T
	net     *simnet.Network
	clients int // how many have connected
}

// mean runs a measurement several times, each on a new cluster, and returns the mean result.
func (a api) mean(t *testing.T, runs int, measure func(*api) service) (mean service) {
	for seed := range runs {
		replayed(t, func(t *testing.T) {
			cluster := memetcd.New(memetcd.Config{Members: 1})
			t.Cleanup(func() {
				time.Sleep(time.Second) // let the last messages arrive
				cluster.Close()
			})
			a.t = t
			a.net = simnet.New(cluster, *firstSeed+uint64(seed))

			s := measure(&a)
			mean.served += s.served / float64(runs)
			mean.capacityUsed += s.capacityUsed / float64(runs)
			mean.transactions += s.transactions / float64(runs)
		})
	}

	t.Logf("%.3f of the calls served, %.3f of the capacity used, %.2f transactions per call",
		mean.served, mean.capacityUsed, mean.transactions)
	return mean
}

// capacity returns how many calls per second the slots can serve, if each costs one round trip
// besides its work.
func (a *api) capacity() float64 { return float64(a.slots) / (apiTime + apiRoundTrip).Seconds() }

// connect returns n new replicas with the given mean round trip to etcd.
func (a *api) connect(n int, roundTrip time.Duration) (replicas []locker.Client) {
	for range n {
		a.clients++
		link := a.net.Link(fmt.Sprint(a.clients), (roundTrip-maxJitter)/2)
		delay := grpc.WithChainUnaryInterceptor(requestCheck(a.delayWrite).interceptCall)
		config := clientv3.Config{
			Endpoints:   a.net.Endpoints(),
			DialOptions: append([]grpc.DialOption{delay}, link.DialOptions()...),
		}

		c, err := locker.NewFromConfig(context.Background(), config, 15)
		require.NoError(a.t, err)
		a.t.Cleanup(func() { c.Close() })
		replicas = append(replicas, c.WaitAtMost(apiWait))
	}
	return replicas
}

// delayWrite sleeps for a.commitTime if a request would go through Raft.
func (a *api) delayWrite(request any) {
	if txn, ok := request.(*pb.TxnRequest); ok && mayWrite(txn) {
		time.Sleep(a.commitTime)
	}
}

// mayWrite reports whether either branch of a transaction, which may be nil, changes a key.
func mayWrite(txn *pb.TxnRequest) bool {
	ops := slices.Concat(txn.GetSuccess(), txn.GetFailure())
	return slices.ContainsFunc(ops, func(op *pb.RequestOp) bool {
		return op.GetRequestPut() != nil || op.GetRequestDeleteRange() != nil || mayWrite(op.GetRequestTxn())
	})
}

// A service is the result of [api.serve].
type service struct {
	served       float64 // as a share of all calls
	capacityUsed float64 // as a share of the capacity, during api.period
	transactions float64 // per call that was served
}

// serve starts calls at random times and on random replicas, at the given rate per second. Each
// call has its own value. serve returns once they have all finished.
func (a *api) serve(replicas []locker.Client, rate float64) service {
	from := time.Now().Add(apiWait)
	until := from.Add(a.period)

	var served, servedInPeriod atomic.Int64
	inUse := make([]atomic.Bool, a.slots)
	work := func(_ context.Context, slot int, _ int64) error {
		assert.False(a.t, inUse[slot].Swap(true), "slot %d has two holders", slot)
		defer inUse[slot].Store(false)

		served.Add(1)
		if now := time.Now(); now.After(from) && now.Before(until) {
			servedInPeriod.Add(1)
		}
		time.Sleep(apiTime)
		return nil
	}

	random := a.net.Rand("calls", rate)
	calls := 0
	var running sync.WaitGroup
	for ; time.Now().Before(until); calls++ {
		sem := pick(random, replicas...).Semaphore("api", a.slots)
		value := fmt.Sprint(calls)
		running.Go(func() {
			if err := sem.Do(context.Background(), value, work); err != nil {
				assert.ErrorIs(a.t, err, context.DeadlineExceeded)
				assert.NotErrorIs(a.t, err, locker.ErrNoAnswer)
			}
		})

		gap := random.ExpFloat64() / rate
		time.Sleep(time.Duration(gap * float64(time.Second)))
	}
	running.Wait()

	var transactions int64
	for _, c := range replicas {
		transactions += c.Stats().Transactions
	}
	return service{
		served:       float64(served.Load()) / float64(calls),
		capacityUsed: float64(servedInPeriod.Load()) / a.period.Seconds() / a.capacity(),
		transactions: float64(transactions) / float64(served.Load()),
	}
}

// Below its capacity, a semaphore serves every call, however few replicas make them. A busy replica
// needs little more than one transaction per call.
func TestBusy_ServesEveryCall(t *testing.T) {
	for _, replicas := range []int{1, 3} {
		t.Run(fmt.Sprint(replicas), func(t *testing.T) {
			s := api{slots: 100, period: 4 * time.Second}.mean(t, 1 /* run */, func(a *api) service {
				return a.serve(a.connect(replicas, apiRoundTrip), 0.7*a.capacity())
			})

			require.Equal(t, 1.0, s.served)
			if replicas == 1 {
				require.LessOrEqual(t, s.transactions, 1.3)
			}
		})
	}
}

// An overloaded semaphore uses most of its capacity. The limits are about 0.05 below the usual
// results, which vary without the overlay.
func TestBusy_Overloaded(t *testing.T) {
	for _, c := range []struct {
		slots, replicas int
		load, want      float64 // as shares of the capacity
	}{
		{2, 1, 1.5, 0.88},
		{2, 3, 1.5, 0.88},
		{20, 1, 1.5, 0.81},
		{100, 1, 1.5, 0.8},
		{100, 3, 1.5, 0.8},
		{100, 10, 1.5, 0.8},
		{100, 30, 1.2, 0.8},
		{300, 1, 1.5, 0.72},
	} {
		t.Run(fmt.Sprintf("%d slots, %d replicas", c.slots, c.replicas), func(t *testing.T) {
			s := api{slots: c.slots, period: 2 * time.Second}.mean(t, 2 /* runs */, func(a *api) service {
				return a.serve(a.connect(c.replicas, apiRoundTrip), c.load*a.capacity())
			})
			require.GreaterOrEqual(t, s.capacityUsed, c.want)
		})
	}
}

// A replica that is close to etcd and keeps the semaphore nearly full doesn't starve a distant one.
// Most runs serve all of the distant replica's calls, but a rare one fails up to a fifth.
func TestBusy_DistantReplica(t *testing.T) {
	s := api{slots: 100, period: 4 * time.Second}.mean(t, 8 /* runs */, func(a *api) service {
		near, far := a.connect(1, 4*time.Millisecond), a.connect(1, 30*time.Millisecond)

		var running sync.WaitGroup
		defer running.Wait()
		running.Go(func() { a.serve(near, a.capacity()) })
		return a.serve(far, 10 /* calls per second */)
	})
	require.GreaterOrEqual(t, s.served, 0.9)
}

// A fleet returns to its full rate after a replica has held every slot for a while and then closed.
// The others are all queued at that moment, and while the queue lasts, only its first client may
// take a free slot.
func TestBusy_AfterAStall(t *testing.T) {
	const roundTrip = time.Millisecond
	setup := api{slots: 100, period: time.Second, commitTime: apiRoundTrip - roundTrip}
	s := setup.mean(t, 2 /* runs */, func(a *api) service {
		replicas := a.connect(31, roundTrip)
		stalled := replicas[0]
		for range a.slots {
			require.True(a.t, stalled.Semaphore("api", a.slots).Lock(a.t.Context(), "stalled").Held())
		}

		time.AfterFunc(apiWait/4, func() { stalled.Close() })
		return a.serve(replicas[1:], 1.2*a.capacity())
	})
	require.Greater(t, s.capacityUsed, 0.85)
}
