package simulation

import (
	"cmp"
	"context"
	"errors"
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

// This file is the harness for busy_test.go, in which request handlers limit their calls to a
// downstream API with a semaphore. readers_test.go uses its cluster too. These values apply unless
// a test says otherwise.
const (
	apiTime      = 100 * time.Millisecond // how long a call holds its slot
	apiWait      = time.Second            // how long it waits for one
	apiRoundTrip = 7 * time.Millisecond   // to etcd
)

// An api is the semaphore that limits the calls, on its own cluster.
type api struct {
	slots      int
	work       time.Duration // replaces apiTime unless it is 0
	wait       time.Duration // replaces apiWait unless it is 0
	unlimited  bool          // the replicas don't use WaitAtMost, so calls have no deadline
	period     time.Duration // how long calls keep arriving once a backlog has had time to build up
	commitTime time.Duration // how much longer a write takes than a read
	stalls     bool          // the test makes etcd unresponsive for a while

	t      *testing.T
	net    *simnet.Network
	links  []*simnet.Link // of the clients that have connected
	inUse  []atomic.Bool  // by slot
	values *atomic.Int64  // how many the calls have used
}

// run calls f with a copy of a, on a new cluster. Each number gives other random choices.
func (a api) run(t *testing.T, number int, f func(*api)) {
	replayed(t, func(t *testing.T) {
		cluster := memetcd.New(memetcd.Config{Members: 1})
		t.Cleanup(func() {
			time.Sleep(time.Second) // let the last messages arrive
			cluster.Close()
		})

		a.work = cmp.Or(a.work, apiTime)
		a.wait = cmp.Or(a.wait, apiWait)
		a.t = t
		a.net = simnet.New(cluster, *firstSeed+uint64(number))
		a.inUse = make([]atomic.Bool, a.slots)
		a.values = new(atomic.Int64)
		f(&a)
	})
}

// mean runs a measurement several times, and returns the mean result.
func (a api) mean(t *testing.T, runs int, measure func(*api) service) (mean service) {
	for i := range runs {
		a.run(t, i, func(a *api) {
			s := measure(a)
			mean.served += s.served / float64(runs)
			mean.blamedEtcd += s.blamedEtcd / float64(runs)
			mean.capacityUsed += s.capacityUsed / float64(runs)
			mean.transactions += s.transactions / float64(runs)
			mean.longestWait += s.longestWait / time.Duration(runs)
		})
	}

	t.Logf("%.3f of the calls served, %.3f blamed etcd, %.3f of the capacity used, %.2f transactions per call, longest wait %v",
		mean.served, mean.blamedEtcd, mean.capacityUsed, mean.transactions, mean.longestWait.Round(time.Millisecond))
	return mean
}

// capacity returns how many calls per second the slots can serve, if each costs one round trip
// besides its work.
func (a *api) capacity() float64 { return float64(a.slots) / (a.work + apiRoundTrip).Seconds() }

// connect returns n new replicas with the given mean round trip to etcd.
func (a *api) connect(n int, roundTrip time.Duration) (replicas []locker.Client) {
	for range n {
		link := a.net.Link(fmt.Sprint(len(a.links)+1), (roundTrip-maxJitter)/2)
		a.links = append(a.links, link)
		delay := grpc.WithChainUnaryInterceptor(requestCheck(a.delayWrite).interceptCall)
		config := clientv3.Config{
			Endpoints:   a.net.Endpoints(),
			DialOptions: append([]grpc.DialOption{delay}, link.DialOptions()...),
		}

		c, err := locker.NewFromConfig(context.Background(), config, 15)
		require.NoError(a.t, err)
		a.t.Cleanup(func() { c.Close() })
		if !a.unlimited {
			c = c.WaitAtMost(a.wait)
		}
		replicas = append(replicas, c)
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

// A service describes how well some calls were served.
type service struct {
	served       float64       // as a share of all calls
	blamedEtcd   float64       // the share of all calls whose error doesn't match LockDenied
	capacityUsed float64       // as a share of the capacity, during api.period
	transactions float64       // per call that was served
	longestWait  time.Duration // of a call that was served
}

// A method is one of the ways to run work under a semaphore. It reports whether the work ran.
type method func(sem locker.Semaphore, value string, work slotWork) (ran bool, err error)

type slotWork = func(ctx context.Context, slot int, token int64) error

func do(sem locker.Semaphore, value string, work slotWork) (bool, error) {
	err := sem.Do(context.Background(), value, work)
	return err == nil, err
}

// tryDo has the replica's limit for waiting as its deadline.
func tryDo(sem locker.Semaphore, value string, work slotWork) (bool, error) {
	return sem.TryDo(context.Background(), value, work)
}

// A traffic is a set of calls that use the same method, and are measured together.
type traffic struct {
	*api
	method  method
	running sync.WaitGroup

	mu         sync.Mutex // guards the fields below
	calls      int
	blamedEtcd int
	served     []time.Time // when each call that was served got its slot
	longest    time.Duration
}

// call makes one call, which has its own value.
func (tr *traffic) call(replica locker.Client) {
	began := time.Now()
	var servedAt time.Time
	work := func(_ context.Context, slot int, _ int64) error {
		assert.False(tr.t, tr.inUse[slot].Swap(true), "slot %d has two holders", slot)
		defer tr.inUse[slot].Store(false)

		servedAt = time.Now()
		time.Sleep(tr.work)
		return nil
	}

	ran, err := tr.method(replica.Semaphore("api", tr.slots), fmt.Sprint(tr.values.Add(1)), work)
	if err != nil {
		assert.ErrorIs(tr.t, err, context.DeadlineExceeded)
		assert.True(tr.t, tr.stalls || !errors.Is(err, locker.ErrNoAnswer), "etcd is healthy: %v", err)
	}

	tr.mu.Lock()
	defer tr.mu.Unlock()

	tr.calls++
	if ran {
		tr.served = append(tr.served, servedAt)
		tr.longest = max(tr.longest, servedAt.Sub(began))
	}
	if err != nil && !errors.As(err, new(locker.LockDenied)) {
		tr.blamedEtcd++
	}
}

// arrive starts calls at random times and on random replicas, at the given rate per second, for the
// duration d.
func (tr *traffic) arrive(replicas []locker.Client, rate float64, d time.Duration) {
	random := tr.net.Rand("calls", rate)
	for until := time.Now().Add(d); time.Now().Before(until); {
		replica := pick(random, replicas...)
		tr.running.Go(func() { tr.call(replica) })

		gap := random.ExpFloat64() / rate
		time.Sleep(time.Duration(gap * float64(time.Second)))
	}
}

// burst starts n calls at once.
func (tr *traffic) burst(replica locker.Client, n int) {
	for range n {
		tr.running.Go(func() { tr.call(replica) })
	}
}

// finish waits for the calls, and returns their service without the capacity and the transactions.
func (tr *traffic) finish() service {
	tr.running.Wait()
	return service{
		served:      float64(len(tr.served)) / float64(tr.calls),
		blamedEtcd:  float64(tr.blamedEtcd) / float64(tr.calls),
		longestWait: tr.longest,
	}
}

// newTraffic returns a traffic without any calls.
func (a *api) newTraffic(m method) *traffic { return &traffic{api: a, method: m} }

// fanOut makes n calls at once, and waits for them.
func (a *api) fanOut(replica locker.Client, n int) service {
	waits := a.newTraffic(do)
	waits.burst(replica, n)
	return waits.finish()
}

// serve has calls arrive at the given rate per second, until a.period after the first could have
// timed out. It returns once they have all finished.
func (a *api) serve(replicas []locker.Client, rate float64) service {
	from := time.Now().Add(a.wait)
	until := from.Add(a.period)

	waits := a.newTraffic(do)
	waits.arrive(replicas, rate, a.wait+a.period)
	s := waits.finish()

	var transactions int64
	for _, c := range replicas {
		transactions += c.Stats().Transactions
	}
	s.transactions = float64(transactions) / float64(len(waits.served))

	inPeriod := slices.DeleteFunc(waits.served, func(at time.Time) bool { return at.Before(from) || at.After(until) })
	s.capacityUsed = float64(len(inPeriod)) / a.period.Seconds() / a.capacity()
	return s
}
