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
