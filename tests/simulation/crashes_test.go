package simulation

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// The phases of a crashing seed, whose replicas call only Schedule. During the storm, the job often
// kills its replica. Both phases are longer than the longest backoff.
const (
	crashStorm = 45 * time.Minute
	crashCalm  = 12 * time.Minute

	// restartDelay is how long a replica of a crashing seed takes to restart.
	restartDelay = time.Second
)

// runCrashing runs a scheduled job that keeps crashing its process, on replicas that restart.
func (s *jobs) runCrashing() {
	calm := s.start.Add(crashStorm)
	end := calm.Add(crashCalm)

	r := s.net.Rand("jobs")
	s.ttl = 15 * time.Second
	s.timeout = shortTimeout
	s.interval = pick(r, 2*time.Minute, 7*time.Minute, 20*time.Minute)
	s.replicas = 1 + r.IntN(3)
	s.survival = pick(r, 2, 5, 20)

	switch r.IntN(3) {
	case 0:
		s.jitter = s.interval / 4
	case 1:
		s.relative = true
	}

	s.settled = s.start
	if oneIn(r, 3) {
		s.settled = calm.Add(jobSettled)
		s.disturbMessages(r, calm)
	}

	var running sync.WaitGroup
	for i := range s.replicas {
		running.Go(func() {
			for n := 0; time.Now().Before(end); n++ {
				s.runCrashingReplica(fmt.Sprintf("%d.%d", i, n), end)
				time.Sleep(restartDelay)
			}
		})
	}

	time.Sleep(time.Until(end))
	s.checkNoTickWaits()
	running.Wait()
	time.Sleep(s.ttl + time.Second) // let late responses arrive and leases expire
}

// A crashingReplica is one process in a crashing seed.
type crashingReplica struct {
	*jobs
	name     string
	link     *simnet.Link
	shutDown context.CancelFunc

	killed bool // used only by the goroutine that calls Schedule
}

// runCrashingReplica runs one replica until end, or until its job kills it or shuts it down.
func (s *jobs) runCrashingReplica(name string, end time.Time) {
	ctx, cancel := context.WithDeadline(context.Background(), end)
	defer cancel()
	p := &crashingReplica{jobs: s, name: name, link: s.net.Link(name, 0), shutDown: cancel}

	etcd := s.dial(p.link, p.disturbCount)
	defer etcd.Close()
	log := slog.New(warningCounter{Handler: slog.DiscardHandler, jobs: s, replica: name})
	c, err := locker.NewFromClient(context.Background(), etcd, int64(s.ttl.Seconds()),
		locker.WithTimeout(s.timeout), locker.WithLogger(log))
	if err != nil {
		return
	}
	defer c.Close()
	s.notice("replica %s starts", name)

	r := s.net.Rand("jitter", name)
	schedule := jobTimes(func(t time.Time) time.Time { return s.next(t).Add(upTo(r, s.jitter)) })
	err = c.Schedule(ctx, s.scheduled.name, name, schedule, p.work)

	s.checkRanUntilCanceled(ctx, "Schedule", name, err)
	if !p.killed {
		s.checkShutdownNotCounted(name)
	}
	s.notice("replica %s exits", name)
}

// work is the job's callback. During the storm, most runs end without a result.
func (p *crashingReplica) work(ctx context.Context, tick time.Time, token int64) (err error) {
	run := &jobRun{by: p.name, tick: tick, ctx: ctx, token: token}
	p.begin(&p.scheduled, run)
	defer func() { p.end(&p.scheduled, run, err) }()

	r := p.net.Rand("work", p.name, time.Since(p.start))
	time.Sleep(upTo(r, 5*time.Second))

	if p.stormLeft() > 0 {
		if !oneIn(r, p.survival) {
			p.interrupt(r)
			<-ctx.Done()
			return ctx.Err()
		}
		if oneIn(r, 2) {
			return errors.New("the run has failed")
		}
	}
	run.finished = true
	return nil
}

// interrupt ends the replica's run, most often by killing the replica.
func (p *crashingReplica) interrupt(r *rand.Rand) {
	switch r.IntN(6) {
	case 0:
		p.notice("replica %s shuts down", p.name)
		p.shutDown()
	case 1:
		p.deleteKey(p.scheduled.name)
	default:
		p.notice("the job kills replica %s", p.name)
		p.killed = true
		p.link.Crash()
		p.shutDown()
	}
}

// disturbCount is a [grpc.UnaryClientInterceptor]. During the storm, it interferes with some of the
// requests that count a run.
func (p *crashingReplica) disturbCount(ctx context.Context, method string, req, reply any,
	cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	send := func() error { return invoke(ctx, method, req, reply, cc, opts...) }
	txn, _ := req.(*pb.TxnRequest)
	if p.stormLeft() <= 0 || !countsRun(txn) {
		return send()
	}

	switch p.net.Rand("count", p.name, time.Since(p.start)).IntN(20) {
	case 0:
		time.Sleep(time.Millisecond) // the rejection's round trip
		p.rejectCount(p.name)
		return status.Error(codes.PermissionDenied, "denied by a proxy")

	case 1:
		p.notice("replica %s shuts down while it counts a run", p.name)
		err := send()
		p.shutDown()
		return err

	case 2:
		p.deleteKey(p.scheduled.name)
		err := send()
		if err == nil {
			p.toldOfLoss(txn.Compare[0].GetModRevision())
		}
		return err
	}
	return send()
}

// countsRun reports whether txn, which may be nil, counts a run. Only that request writes a job's
// status on the condition that the status hasn't changed.
func countsRun(txn *pb.TxnRequest) bool {
	return slices.ContainsFunc(txn.GetCompare(), func(c *pb.Compare) bool {
		return strings.HasSuffix(string(c.Key), "/.once/status")
	})
}
