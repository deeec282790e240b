package run

import (
	"context"
	"fmt"
	"math"
	"os"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/keys"
)

const (
	announceInterval = time.Second     // between two reads of the queue
	repeatInterval   = 5 * time.Minute // between two lines: CI services end a job that is silent for ten minutes
	answerWithin     = 5 * time.Second // the time for one of these reads
)

// An announcer says what a run waits for, on a terminal or with -verbose. Its methods say, follow
// and acquired are called by one goroutine at a time.
type announcer struct {
	silent  bool
	waiting string        // the lock or semaphore that a line has named, and that is not held yet
	began   time.Time     // when the wait for it began
	written chan struct{} // closed when the last line is written

	conn *grpc.ClientConn // to etcd; never changes after the first call of follow

	mu     sync.Mutex
	leases map[int64]bool // of this program; guarded by mu
}

// say writes a line after the earlier ones. It does not wait for that: a terminal may be stopped,
// and a pipe full.
func (a *announcer) say(text string) {
	earlier, written := a.written, make(chan struct{})
	a.written = written
	go func() {
		defer close(written)
		if earlier != nil {
			<-earlier
		}
		fmt.Fprintln(os.Stderr, "locker: "+text)
	}()
}

// acquired ends what follow has said. Otherwise the last line in the log of a host would name
// another host as the holder.
func (a *announcer) acquired() {
	if a.waiting != "" {
		a.say("acquired " + a.waiting + " after " + a.waited())
	}
	a.waiting, a.began = "", time.Time{}
}

// waited returns how long the wait has lasted.
func (a *announcer) waited() string { return time.Since(a.began).Round(time.Second).String() }

// note is an interceptor that learns the leases of this program, which identify it in a queue.
func (a *announcer) note(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	if grant, ok := req.(*pb.LeaseGrantRequest); ok {
		a.mu.Lock()
		a.leases[grant.ID] = true
		a.mu.Unlock()
	}
	return invoke(ctx, method, req, reply, conn, opts...)
}

// place says how many clients will get a lock before this program.
func (a *announcer) place(waiters []locker.Waiter) string {
	a.mu.Lock()
	defer a.mu.Unlock()
	before := slices.IndexFunc(waiters, func(w locker.Waiter) bool { return a.leases[w.Lease] })
	switch before {
	case 0:
		return "this run is next"
	case -1:
		before = len(waiters)
	}
	return fmt.Sprintf("before us in the queue: %d", before)
}

// clientsOf returns the clients that hold what others wait for under a name, and those that wait.
// Of a lock it reads only the key and the queue, because names below it may belong to thousands of
// other locks.
func (a *announcer) clientsOf(ctx context.Context, locks locker.Client, queue string) ([]state.Holder, []locker.Waiter, error) {
	if keys.IsRW(queue) || keys.IsSlotQueue(queue) {
		return state.HoldersOf(ctx, locks, queue)
	}
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	waiting := queue + keys.QueueInfix
	resp, err := pb.NewKVClient(a.conn).Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{keys.Get(queue), keys.Page(waiting, waiting, 0)}}, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		return nil, nil, err
	}
	k := state.Keyspace{Prefix: queue, KVs: map[string]*mvccpb.KeyValue{}}
	for _, op := range resp.Responses {
		for _, kv := range op.GetResponseRange().GetKvs() {
			k.KVs[string(kv.Key)] = kv
		}
	}
	lock := k.Holders()
	if len(lock) == 0 || lock[0].Token == 0 {
		return nil, nil, nil
	}
	return state.AsShown(lock), lock[0].Waiters, nil
}

// follow says who holds a lock, and how many clients are before this program in the queue, until
// stop is called. Of several readers it names the first. slots is 0 for a lock. For a semaphore
// follow does not name the holders.
func (a *announcer) follow(ctx context.Context, locks locker.Client, name, queue string, slots int) (stop func()) {
	if a.silent {
		return func() {}
	}
	what := show.Text(name)
	if slots > 0 {
		what = "a slot of " + what
	}
	if a.began.IsZero() { // otherwise an outage has interrupted the wait
		a.began = time.Now()
	}
	ctx, cancel := context.WithCancel(ctx)
	var following sync.WaitGroup
	following.Go(func() {
		ticks := time.NewTicker(announceInterval)
		defer ticks.Stop()
		var since string // when the holder has acquired the lock, if that was during this wait
		var token int64
		said := time.Now()
		for last := ""; ; {
			select {
			case <-ticks.C:
			case <-ctx.Done():
				return
			}
			text := "" // nothing is known
			holders, waiters, err := a.clientsOf(ctx, locks, queue)
			if err == nil && len(holders) > 0 && len(waiters) > 0 {
				h := holders[0]
				if token != 0 && token != h.Token && h.Role != state.Reading { // the next reader has begun long ago
					since = time.Now().Format(" since 15:04")
				}
				token = h.Token
				if slots == 0 {
					text = ", held by " + h.String() + since
				}
				if len(holders) > 1 && slots == 0 {
					text += " and other readers"
				}
				text += "; " + a.place(waiters)
			}
			switch {
			case time.Since(said) >= repeatInterval:
				a.say("waiting for " + what + " for " + a.waited() + text)
			case text != "" && text != last:
				a.say("waiting for " + what + text)
			default:
				continue
			}
			last, said, a.waiting = text, time.Now(), what
		}
	})
	return func() {
		cancel()
		following.Wait()
	}
}
