package request

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A rig is a Conn with real gRPC connections to three members. The endpoints "0", "1" and "2" lead
// to one member each, and "balancer" leads to each in turn.
type rig struct {
	*Conn
	t       *testing.T
	cluster *memetcd.Cluster
	stop    [3]func()
	delay   [3]atomic.Int64 // how long each member takes for a request, in nanoseconds
	log     strings.Builder // read it with logged

	writes, probes, canceled atomic.Int64 // as the members see them
	overloaded               atomic.Int64 // how many more requests the members reject as too many
	dials, open              atomic.Int64
	deadUpTo                 atomic.Int64 // the connections up to this number deliver nothing
	connectTime              atomic.Int64 // how long a new connection takes, in nanoseconds
}

func withRig(t *testing.T, endpoints string, prepare func(*rig), test func(*testing.T, *rig)) {
	synctest.Test(t, func(t *testing.T) {
		r := &rig{t: t, cluster: memetcd.New(memetcd.Config{Members: 3})}
		defer r.cluster.Close()
		var listeners [3]*bufconn.Listener
		for i, m := range r.cluster.Members() {
			listeners[i] = bufconn.Listen(1 << 16)
			r.stop[i] = m.Serve(listeners[i], grpc.UnaryInterceptor(r.serve(i)))
			defer r.stop[i]()
		}
		if prepare != nil {
			prepare(r)
		}
		// Dial one at a time. bufconn creates timers that are already due, and Go 1.26's race
		// detector can crash if two goroutines in a bubble do that simultaneously.
		dialing := make(chan struct{}, 1)
		etcd, err := clientv3.New(clientv3.Config{
			Endpoints: strings.Fields(endpoints), Logger: clientv3.NewCtxClient(t.Context()).GetLogger(),
			DialOptions: []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
				number := r.dials.Add(1)
				member := number % 3
				if address != "balancer" {
					member = int64(address[0] - '0')
				}
				syncutil.Sleep(ctx, time.Duration(r.connectTime.Load()))
				dialing <- struct{}{}
				raw, err := listeners[member].DialContext(ctx)
				<-dialing
				if err != nil {
					return nil, err
				}
				r.open.Add(1)
				return &rigConn{Conn: raw, rig: r, number: number, member: member}, nil
			})},
		})
		require.NoError(t, err)
		defer etcd.Close()
		r.Conn = NewConn(etcd)
		r.TTL, r.Timeout, r.Log = 15*time.Second, 5*time.Second, slog.New(slog.NewTextHandler(&r.log, nil))
		defer func() {
			r.Close()
			synctest.Wait()
			assert.LessOrEqual(t, int(r.open.Load()), len(etcd.Endpoints()), "connections left after Close")
		}()
		require.NoError(t, r.start())
		synctest.Wait()
		test(t, r)
	})
}

func (r *rig) serve(member int) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (any, error) {
		switch req.(type) {
		case *pb.TxnRequest:
			r.writes.Add(1)
		case *pb.RangeRequest:
			r.probes.Add(1)
		}
		if syncutil.Sleep(ctx, ms+time.Duration(r.delay[member].Load())); ctx.Err() != nil {
			r.canceled.Add(1)
		}
		if r.overloaded.Add(-1) >= 0 {
			return nil, rpctypes.ErrGRPCRequestTooManyRequests
		}
		return serve(ctx, req)
	}
}

type rigConn struct {
	net.Conn
	rig            *rig
	number, member int64
	closing        sync.Once
}

func (c *rigConn) RemoteAddr() net.Addr { return &net.UnixAddr{Name: fmt.Sprint(c.member)} }

func (c *rigConn) Write(p []byte) (int, error) {
	if c.number <= c.rig.deadUpTo.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

func (c *rigConn) Close() error {
	c.closing.Do(func() { c.rig.open.Add(-1) })
	return c.Conn.Close()
}

// write sends n writes, one after the other, and returns how long the slowest took.
func (r *rig) write(n int, limit time.Duration) (slowest time.Duration) {
	r.t.Helper()
	for range n {
		began := time.Now()
		require.NoError(r.t, r.read(limit))
		slowest = max(slowest, time.Since(began))
	}
	return slowest
}

func (r *rig) resent() int {
	_, resends := r.Stats()
	return int(resends)
}

func (r *rig) pinnedTo() string { return r.router.current.Load().member }

func (r *rig) logged() string {
	synctest.Wait()
	return r.log.String()
}

func TestRoute_HealthyClusterPaysNothing(t *testing.T) {
	for _, distance := range [][3]time.Duration{{}, {40 * ms, 40 * ms, 40 * ms}, {0, 0, 60 * ms}, {100 * ms, 300 * ms, 300 * ms}} {
		withRig(t, "0 1 2", func(r *rig) {
			for i, d := range distance {
				r.delay[i].Store(int64(d))
			}
		}, func(t *testing.T, r *rig) {
			r.write(100, 5*time.Second)
			require.EqualValues(t, 100, r.writes.Load(), distance)
			require.Zero(t, r.probes.Load(), distance)
			require.EqualValues(t, 3, r.open.Load(), distance)
		})
	}
}

// The client avoids a member that is much farther away than the others, but lets its requests to
// that member finish.
func TestRoute_DistantMember(t *testing.T) {
	withRig(t, "0 1 2", func(r *rig) { r.delay[2].Store(int64(300 * ms)) }, func(t *testing.T, r *rig) {
		r.write(6, 5*time.Second)
		require.Equal(t, ms, r.write(3, 5*time.Second))
		r.Drain(t.Context())
		require.Zero(t, r.router.probing)
		require.Zero(t, r.resent())
		require.Zero(t, r.canceled.Load())
	})
}

// A member that was merely busy when the client started doesn't count as distant for long.
func TestRoute_MemberWasBusyAtTheStart(t *testing.T) {
	withRig(t, "0 1 2", func(r *rig) { r.delay[2].Store(int64(400 * ms)) }, func(t *testing.T, r *rig) {
		r.delay[2].Store(0)
		r.write(200, time.Second)
		r.cluster.Members()[2].Pause()
		require.Less(t, r.write(3, 5*time.Second), minOverdue+minTolerance+10*ms)
	})
}

func TestRoute_SlowClusterGetsNoDuplicates(t *testing.T) {
	for _, latency := range []time.Duration{50 * ms, 400 * ms, 3 * time.Second} {
		withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
			for i := range r.delay {
				r.delay[i].Store(int64(latency + time.Duration(i)*latency/10))
			}
			r.write(100, 5*time.Second)
			require.EqualValues(t, 100, r.writes.Load(), latency)
			require.Empty(t, r.logged(), latency)
			if latency < maxPatience {
				require.Less(t, int(r.probes.Load()), 25, latency)
				require.EqualValues(t, 6, r.dials.Load(), "only the etcd client and Verify should have dialed")
			}
		})
	}
}

// Every request is overdue, so only the client's restraint keeps it from multiplying the load.
func TestRoute_VerySlowClusterGetsFewProbes(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		for i := range r.delay {
			r.delay[i].Store(int64(1500 * ms))
		}
		r.write(10, 5*time.Second)
		r.delay[2].Store(int64(2700 * ms)) // later than the others, but not by much for this cluster
		probes, dials := r.probes.Load(), r.dials.Load()
		const n = 60
		r.write(n, 5*time.Second)
		require.LessOrEqual(t, int(r.probes.Load()-probes), n, "probes")
		require.Equal(t, dials, r.dials.Load(), "connections")
		require.Zero(t, r.resent(), "resends")
	})
}

// That restraint ends with the first quick response.
func TestRoute_MemberHangsAfterAnOverload(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		for _, latency := range []time.Duration{2 * time.Second, 0} {
			for i := range r.delay {
				r.delay[i].Store(int64(latency))
			}
			r.write(5, 5*time.Second)
		}
		time.Sleep(maxLeeway)
		r.cluster.Members()[2].Pause()
		require.Less(t, r.write(3, 5*time.Second), 2*maxPatience+20*ms)
	})
}

// The client's only measurement of the round trip is more than half of its timeout, and all of its
// requests go to the member that hangs.
func TestRoute_MemberHangsAfterAStalledStart(t *testing.T) {
	setDelay := func(r *rig, d time.Duration) {
		for i := range r.delay {
			r.delay[i].Store(int64(d))
		}
	}
	stall := func(r *rig) { setDelay(r, 3*time.Second) }
	recovered := func(r *rig) {
		setDelay(r, 0)
		time.Sleep(time.Minute) // the patience decays, but the estimate doesn't
	}
	t.Run("pinned", func(t *testing.T) {
		withRig(t, "0 1 2", stall, func(t *testing.T, r *rig) {
			recovered(r)
			r.cluster.Members()[2].Lag(true)
			require.False(t, r.router.allRespond())
			time.Sleep(minRecheck + time.Second) // the next recheck is too late to help
			r.delay[r.pinnedTo()[0]-'0'].Store(int64(time.Hour))
			require.Less(t, r.write(3, r.Timeout), r.Timeout/2+2*minTolerance)
		})
	})
	t.Run("load balancer", func(t *testing.T) {
		withRig(t, "balancer", stall, func(t *testing.T, r *rig) {
			recovered(r)
			r.delay[1].Store(int64(time.Hour)) // the first connection leads to this member
			require.Less(t, r.write(3, r.Timeout), r.Timeout/2+stallTime)
		})
	})
}

// A request starts no comparison while a login may be holding it up, but does so soon afterward.
func TestRoute_MemberHangsDuringALogin(t *testing.T) {
	for _, login := range []time.Duration{90 * ms, 450 * ms} {
		withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
			r.write(3, r.Timeout)
			r.delay[2].Store(int64(time.Hour))
			go r.authTokens.shared.get(t.Context(), func(context.Context) (*pb.AuthenticateResponse, error) {
				time.Sleep(login)
				return &pb.AuthenticateResponse{}, nil
			})
			synctest.Wait()
			require.Less(t, r.write(3, r.Timeout), (login+minOverdue)*5/4+minOverdue+minTolerance, login)
		})
	}
}

func TestRoute_AvoidsABadMemberUntilItRecovers(t *testing.T) {
	for what, set := range map[string]func(r *rig, bad bool){
		"partitioned": func(r *rig, bad bool) { r.cluster.Members()[2].Isolate(bad) },
		"lagging":     func(r *rig, bad bool) { r.cluster.Members()[2].Lag(bad) },
		"slow":        func(r *rig, bad bool) { r.delay[2].Store(map[bool]int64{true: int64(300 * ms)}[bad]) },
	} {
		t.Run(what, func(t *testing.T) {
			withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
				r.write(1, time.Second)
				set(r, true)
				require.Less(t, r.write(3, 5*time.Second), minOverdue+minTolerance+10*ms)
				require.Equal(t, ms, r.write(100, 5*time.Second))
				require.Equal(t, 1, r.resent())
				time.Sleep(10 * time.Minute)
				require.Regexp(t, `^[^\n]*to one etcd member" member=[01] cause="slow or unresponsive: 2"\n$`, r.logged())
				require.Less(t, int(r.probes.Load()), 60)

				set(r, false)
				for r.pinnedTo() != "" {
					time.Sleep(time.Second)
				}
				require.Contains(t, r.logged(), "all members are responding")
				require.EqualValues(t, 3, r.open.Load())
			})
		})
	}
}

// A member that only responds now and then is not readmitted.
func TestRoute_FlappingMember(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		m := r.cluster.Members()[2]
		m.Lag(true)
		r.write(3, time.Second)
		for range 20 {
			m.Lag(false)
			time.Sleep(2*minRecheck - time.Second)
			m.Lag(true)
			time.Sleep(2 * minRecheck)
		}
		require.NotContains(t, r.logged(), "again")
	})
}

func TestRoute_ShortDeadline(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		r.cluster.Members()[2].Pause()
		r.write(10, 60*ms)
	})
}

// The member that the route is pinned to fails after the first bad member has recovered.
func TestRoute_PinnedMemberFails(t *testing.T) {
	for what, fail := range map[string]func(r *rig, member int){
		"hangs":   func(r *rig, member int) { r.delay[member].Store(int64(time.Hour)) },
		"crashes": func(r *rig, member int) { r.stop[member]() },
	} {
		t.Run(what, func(t *testing.T) {
			withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
				r.cluster.Members()[2].Lag(true)
				r.write(3, time.Second)
				r.cluster.Members()[2].Lag(false)
				time.Sleep(time.Second)
				first := r.pinnedTo()
				fail(r, int(first[0]-'0'))
				require.Less(t, r.write(10, 5*time.Second), minOverdue+minTolerance+10*ms)
				require.NotEqual(t, first, r.pinnedTo())
			})
		})
	}
}

// Another member would be just as overloaded, so the client doesn't go back to the bad one.
func TestRoute_StaysPinnedWhenEtcdIsBusy(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		r.cluster.Members()[2].Lag(true)
		r.write(3, time.Second)
		time.Sleep(time.Second)
		r.overloaded.Store(1)
		r.write(1, time.Second)
		require.NotContains(t, r.logged(), "again")
	})
}

// What the client knew about a member before it pinned its route is no reason to resend later.
func TestRoute_ForgetsTheBadMemberWhenUnpinned(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		r.delay[2].Store(int64(time.Hour))
		r.write(3, time.Second)
		time.Sleep(time.Second)
		r.router.unpin(r.router.current.Load(), errEndpointsChanged)
		require.False(t, r.resendsLogin(0), "no comparison has found a bad member since")
	})
}

// resendsLogin reports whether there is a reason to resend a login that was sent on the round-robin
// route, the given time ago. It assumes that some member has just responded to a probe.
func (r *rig) resendsLogin(age time.Duration) bool {
	e := Expectation{On: r.router.roundRobin, Sent: time.Now().Add(-age), Deadline: time.Now().Add(time.Minute), login: true}
	w := &Watchdog{conn: r.Conn, e: e}
	r.probed()
	at, _, _ := w.evidence(time.Now())
	return at.Before(e.Deadline)
}

// One member was silent while the others responded, but a burst of logins has since silenced those
// too. More logins would only prolong the burst.
func TestResend_NoLoginWhileEveryMemberIsBusy(t *testing.T) {
	for busy, want := range map[time.Duration]int64{0: 3, 3 * time.Second: 1} {
		withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
			r.delay[2].Store(int64(time.Hour))
			r.write(3, time.Second)
			r.delay[0].Store(int64(busy))
			r.delay[1].Store(int64(busy))
			var logins atomic.Int64
			result := do(loginLimit(t.Context(), time.Now().Add(time.Minute), streamLogin), r.Conn, func(ctx context.Context) (struct{}, error) {
				logins.Add(1)
				syncutil.Sleep(ctx, 2*time.Second)
				return struct{}{}, ctx.Err()
			})
			require.NoError(t, result.Err)
			require.Equal(t, want, logins.Load(), "logins while the other members take %v", busy)
		})
	}
}

// A partitioned member rejects logins, so a pending login has reached another member and is merely
// slow. That doesn't hold for a login that was sent before the member noticed the partition, or for
// a rejection that was part of an election.
func TestResend_NoLoginWhileTheBadMemberRejectsThem(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		r.cluster.Members()[2].Isolate(true)
		r.write(3, time.Second)
		time.Sleep(memetcd.ElectionTime)
		require.True(t, r.resendsLogin(0), "the member may be hung")
		r.Recover(r.router.roundRobin, rpctypes.ErrGRPCNoLeader)
		require.False(t, r.resendsLogin(0))
		require.True(t, r.resendsLogin(ms), "sent before the rejection")
		time.Sleep(rejectionLife)
		require.True(t, r.resendsLogin(0), "the member may have hung since")

		r.Recover(r.router.roundRobin, rpctypes.ErrGRPCNoLeader)
		r.cluster.ElectLeader()
		r.router.compare(stallTime, 0, 0, true)
		time.Sleep(stallTime)
		require.True(t, r.resendsLogin(0), "after an election")
	})
}

// Logins may go to a member that the client avoids for its distance, but not to one that has become
// slow or unresponsive.
func TestRoute_SpreadsLogins(t *testing.T) {
	for _, c := range []struct {
		atStart, later time.Duration
		want           bool
	}{{300 * ms, 300 * ms, true}, {0, 300 * ms, false}, {300 * ms, 2 * time.Second, false}, {300 * ms, time.Hour, false}} {
		withRig(t, "0 1 2", func(r *rig) { r.delay[2].Store(int64(c.atStart)) }, func(t *testing.T, r *rig) {
			r.delay[2].Store(int64(c.later))
			r.write(6, 5*time.Second)
			time.Sleep(3 * time.Second)
			require.NotEmpty(t, r.pinnedTo(), c)
			require.Equal(t, c.want, r.router.spreadsLogins(), c)
		})
	}
}

// A client that logs in for each stream can't choose the member that checks its password. It leaves
// the round-robin route at a random member instead. No other client pays for the extra probes.
func TestRoute_ShufflesTheNextLogin(t *testing.T) {
	for user, want := range map[string][]int64{"": {3}, "plain": {3, 4, 5}} {
		withRig(t, "0 1 2", func(r *rig) { r.delay[2].Store(int64(300 * ms)) }, func(t *testing.T, r *rig) {
			r.Etcd.Username = user
			r.write(6, 5*time.Second)
			time.Sleep(3 * time.Second)
			require.NotEmpty(t, r.pinnedTo())
			var sizes []int64
			for range 100 {
				r.probes.Store(0)
				r.router.compare(stallTime, 0, 0, true)
				time.Sleep(time.Second)
				sizes = append(sizes, r.probes.Load()-1) // one probe takes the pinned route
			}
			require.Subset(t, sizes, want, user)
			require.Equal(t, user == "", !slices.Contains(sizes, 4), user)
		})
	}
}

// Closing waits for the last probe, and no longer.
func TestDrain_ReturnsAfterTheLastProbe(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		done := r.router.startProbe()
		time.AfterFunc(20*ms, done)
		began := time.Now()
		r.Drain(t.Context())
		require.Equal(t, 20*ms, time.Since(began))
	})
}

// If the first lease isn't granted, Verify never takes over the connections that were opened for
// it.
func TestPredial_ClosesUnusedConnections(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		unverified := NewConn(r.Etcd)
		defer unverified.Close()
		done := unverified.Predial()
		synctest.Wait()
		require.EqualValues(t, 6, r.open.Load())
		done()
		synctest.Wait()
		require.EqualValues(t, 3, r.open.Load())
	})
}

func TestRoute_EndpointsChange(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		r.cluster.Members()[2].Lag(true)
		r.write(3, time.Second)
		r.Etcd.SetEndpoints("0", "1")
		time.Sleep(minRecheck + ms)
		require.Contains(t, r.logged(), "the endpoints have changed")
		require.Empty(t, r.pinnedTo())
	})
}

// Closing the etcd client is how a test simulates a crash, so nothing may remain connected.
func TestRoute_EtcdClientIsClosed(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		r.cluster.Members()[2].Lag(true)
		r.write(3, time.Second)
		time.Sleep(probeTimeout)
		require.NoError(t, r.Etcd.Close())
		synctest.Wait()
		require.Zero(t, r.open.Load())
	})
}

// A stream moves off the bad member, and off a connection that is no longer needed. That connection
// stays open until then.
func TestRoute_Streams(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		open := func() *Stream[pb.Watch_WatchClient] {
			s, err := r.Watches.Open(t.Context(), t.Context())
			require.NoError(t, err)
			return s
		}
		early := []*Stream[pb.Watch_WatchClient]{open(), open(), open()}
		r.cluster.Members()[2].Lag(true)
		r.write(3, time.Second)
		for _, s := range early {
			require.Equal(t, s.address == "2", s.Superseded(), s.address)
			s.Cancel()
		}
		pinned := open()
		require.False(t, pinned.Superseded())
		r.cluster.Members()[2].Lag(false)
		time.Sleep(time.Minute)
		require.True(t, pinned.Superseded())
		require.EqualValues(t, 4, r.open.Load())
		pinned.Cancel()
		synctest.Wait()
		require.EqualValues(t, 3, r.open.Load())
	})
}

// A write that a follower has forwarded to the failed leader is resent when the election is over.
func TestResend_AfterAnElection(t *testing.T) {
	for shift := range 3 {
		withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
			r.write(1+shift, time.Second)
			const election = 1500 * ms
			r.cluster.Members()[0].Pause()
			time.AfterFunc(election, r.cluster.ElectLeader)
			require.Less(t, r.write(10, 5*time.Second), election+minTolerance+20*ms)
			require.Equal(t, 1, r.resent())
		})
	}
}

// A client that has come to expect slow responses normally gives the members a second before it
// judges them. After an election it doesn't, even if other requests have revealed the new Raft term
// before the first one was overdue.
func TestResend_AfterAnElectionInASlowCluster(t *testing.T) {
	for _, election := range []time.Duration{500 * ms, 1500 * ms} {
		withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
			r.write(1, time.Second)
			r.tolerate(maxPatience)
			r.tolerate(maxPatience) // the patience grows in steps
			r.cluster.Members()[0].Pause()
			var others sync.WaitGroup
			defer others.Wait()
			others.Go(func() {
				time.Sleep(election)
				r.cluster.ElectLeader()
				syncutil.For(3, 3, func(int) { assert.NoError(t, r.read(5*time.Second)) })
			})
			require.Less(t, r.write(1, 5*time.Second), max(election, maxPatience)+minTolerance+20*ms)
		})
	}
}

// A leader that shuts down transfers its leadership within milliseconds, and drops proposals
// meanwhile. Only the Raft term shows that.
func TestResend_AfterALeadershipTransfer(t *testing.T) {
	withRig(t, "1 2", nil, func(t *testing.T, r *rig) {
		r.write(1, time.Second)
		r.cluster.Members()[0].Pause()
		time.AfterFunc(5*ms, r.cluster.ElectLeader)
		require.Less(t, r.write(1, 5*time.Second), minOverdue+10*ms)
		require.Empty(t, r.logged())
	})
}

// A login survives an election unless etcd says otherwise, and a burst of logins can silence every
// member. Neither sign is a reason to send another one.
func TestResend_NoLoginAfterAnElection(t *testing.T) {
	sent := time.Now()
	for _, f := range []finding{{began: sent, ended: sent, term: 2}, {began: sent, ended: sent, first: stallTime}} {
		require.True(t, f.showsElection(Expectation{Sent: sent, term: 1}))
		require.False(t, f.showsElection(Expectation{Sent: sent, term: 1, login: true}))
	}
}

// The user may read only its own keys. A probe reads one of those, so that it learns the Raft term.
func TestProbe_ReadsAKeyOfTheClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, network := newSecuredNetwork(t, 3)
		probed := make(chan string, 100)
		conn := newUserConn(t, network, func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			if read, ok := req.(*pb.RangeRequest); ok {
				probed <- string(read.Key)
			} else if _, ok := req.(*pb.TxnRequest); ok {
				time.Sleep(time.Second)
			}
			return invoke(ctx, method, req, reply, cc, opts...)
		})
		own := &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("locks/a")}}}
		group := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: own}}}}
		require.NoError(t, Do(within(time.Minute), conn, func(ctx context.Context) (*pb.TxnResponse, error) { return conn.KV.Txn(ctx, group) }).Err)
		require.Equal(t, "locks/a", <-probed)
	})
}

// A denial reveals no Raft term, so the client looks for another key once etcd denies a probe.
func TestProbe_ForgetsADeniedKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newConn(t)
		defer c.Close()
		c.Use(invokingKV{invoke: func(context.Context, string, any, any, ...grpc.CallOption) error {
			return rpctypes.ErrGRPCPermissionDenied
		}}, nil, nil)
		c.readable.Store(new([]byte("denied")))
		c.router.compare(stallTime, 0, 0, true)
		synctest.Wait()
		require.Nil(t, c.readable.Load())
	})
}

// Without quorum, the client neither polls nor resends, and keeps its connections.
func TestResend_NotWithoutQuorum(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		r.write(1, time.Second)
		for _, m := range r.cluster.Members()[1:] {
			m.Isolate(true)
		}
		require.ErrorIs(t, r.read(time.Minute), ErrNoAnswer)
		require.Zero(t, r.resent())
		require.Less(t, int(r.probes.Load()), 60)
		require.Less(t, int(r.dials.Load()), 30)
		require.Empty(t, r.logged())
	})
}

// The request itself waits inside etcd, and gets no error that would explain its timeout.
func TestDo_NamesTheMissingLeader(t *testing.T) {
	for _, endpoints := range []string{"0 1 2", "balancer"} {
		withRig(t, endpoints, nil, func(t *testing.T, r *rig) {
			r.write(1, time.Second)
			for _, m := range r.cluster.Members() {
				m.Isolate(true)
			}
			require.EqualError(t, r.read(5*time.Second), "timed out waiting for etcd (last attempt: etcdserver: no leader)", endpoints)
		})
	}
}

// New connections take so long that the first resend is still sent round-robin, and hangs too. Its
// backoff must end as soon as the client has a better route.
func TestResend_AsSoonAsThereIsABetterRoute(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		const connect = 1500 * ms
		r.write(1, time.Second)
		r.connectTime.Store(int64(connect))
		r.delay[2].Store(int64(time.Hour))
		began := time.Now()
		var attempts atomic.Int64
		result := do(loginLimit(t.Context(), began.Add(time.Minute), sharedAuthLogin), r.Conn, func(ctx context.Context) (struct{}, error) {
			if attempts.Add(1); r.pinnedTo() == "" {
				<-ctx.Done()
			}
			return struct{}{}, ctx.Err()
		})
		require.NoError(t, result.Err)
		require.Less(t, time.Since(began), minOverdue+loginTime+minTolerance+connect+10*ms)
		require.EqualValues(t, 3, attempts.Load())
	})
}

// Other requests leave it to a pending login to ask for comparisons, so the login must keep asking
// while its resends back off. Here, it has reached a hung member that no comparison has seen yet.
func TestResend_ComparesDuringTheBackoff(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		r.write(1, time.Second)
		r.delay[2].Store(int64(time.Hour))
		began, resend := time.Now(), make(chan struct{})
		e := Expectation{Sent: began, Deadline: began.Add(time.Minute), Overdue: loginTime, holdoff: 10 * time.Second, login: true}
		defer r.Expect(e, func(bool) { close(resend) }).Stop()
		<-resend
		require.Equal(t, loginTime+strongEvidence, time.Since(began))
	})
}

// clientv3's own logins can't take the pinned route, so their resends must keep backing off.
func TestResend_BacksOffWithoutABetterRoute(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		r.delay[2].Store(int64(time.Hour))
		r.write(3, time.Second)
		require.NotEmpty(t, r.pinnedTo())
		var attempts atomic.Int64
		do(loginLimit(t.Context(), time.Now().Add(5*time.Second), streamLogin), r.Conn, func(ctx context.Context) (struct{}, error) {
			attempts.Add(1)
			<-ctx.Done()
			return struct{}{}, ctx.Err()
		})
		require.EqualValues(t, 5, attempts.Load(), "the login, and two pairs")
	})
}

// etcd rejects one or both logins of a pair, and every other attempt reaches the hung member. There
// is exactly one retry. It is sent alone, so it doesn't wait as long as a pair before it is resent.
func TestResend_SoonAfterARejectedPair(t *testing.T) {
	for _, rejected := range [][]int64{{2}, {3}, {2, 3}} {
		withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
			r.delay[2].Store(int64(time.Hour))
			r.write(3, time.Second)
			var attempts atomic.Int64
			do(loginLimit(t.Context(), time.Now().Add(2*time.Second), streamLogin), r.Conn, func(ctx context.Context) (struct{}, error) {
				if slices.Contains(rejected, attempts.Add(1)) {
					return struct{}{}, rpctypes.ErrTooManyRequests
				}
				return never[struct{}](ctx)
			})
			require.EqualValues(t, 6, attempts.Load(), "the login, a pair, a retry and a pair; rejected: %v", rejected)
		})
	}
}

// A NAT has dropped the client's connections, but new ones get through.
func TestRoute_DeadConnections(t *testing.T) {
	for _, endpoints := range []string{"0 1 2", "balancer"} {
		withRig(t, endpoints, nil, func(t *testing.T, r *rig) {
			r.write(1, time.Second)
			r.deadUpTo.Store(r.dials.Load())
			require.Less(t, r.write(10, 5*time.Second), minOverdue+stallTime+minTolerance+10*ms, endpoints)
			time.Sleep(time.Second)
			require.Contains(t, r.logged(), "the previous connection is slow or unresponsive")
		})
	}
}

// The only endpoint is a load balancer, and the member behind the client's connection is bad.
func TestRoute_BehindALoadBalancer(t *testing.T) {
	for what, fail := range map[string]func(m *memetcd.Member){
		"frozen":      (*memetcd.Member).Pause,
		"partitioned": func(m *memetcd.Member) { m.Isolate(true) },
	} {
		withRig(t, "balancer", nil, func(t *testing.T, r *rig) {
			fail(r.cluster.Members()[1])
			require.Less(t, r.write(10, 5*time.Second), minOverdue+stallTime+minTolerance+10*ms, what)
			require.Equal(t, ms, r.write(10, 5*time.Second), what)
		})
	}
}

// The first new connection through the load balancer reaches the bad member again.
func TestRoute_BalancerRepeatsTheBadMember(t *testing.T) {
	withRig(t, "balancer", nil, func(t *testing.T, r *rig) {
		r.cluster.Members()[1].Pause()
		r.dials.Add(2)
		require.Less(t, r.write(1, 5*time.Second), minOverdue+stallTime+minTolerance+10*ms)
	})
}

// Behind a load balancer, a member without an etcd leader rejects every stream, so nothing is ever
// overdue.
func TestRoute_RejectedBehindALoadBalancer(t *testing.T) {
	withRig(t, "balancer", nil, func(t *testing.T, r *rig) {
		r.cluster.Members()[1].Isolate(true)
		time.Sleep(memetcd.ElectionTime)
		s, err := r.Renewals.Open(t.Context(), t.Context())
		require.NoError(t, err)
		defer s.Cancel()
		_, err = s.Client.Recv()
		r.Recover(s.Route, err)
		time.Sleep(stallTime + minTolerance + 10*ms)
		require.Equal(t, "balancer", r.pinnedTo())
	})
}

// However many requests are overdue, the members get one probe each.
func TestCompare_OnceForAllRequests(t *testing.T) {
	withRig(t, "0 1 2", nil, func(t *testing.T, r *rig) {
		r.write(1, time.Second)
		for i := range r.delay {
			r.delay[i].Store(int64(60 * ms))
		}
		var all sync.WaitGroup
		for range 100 {
			all.Go(func() { assert.NoError(t, r.read(5*time.Second)) })
		}
		all.Wait()
		require.EqualValues(t, 3, r.probes.Load())
	})
}

// The login in clientv3.New has reached a slow member. Its resend must avoid that member, wherever
// the round-robin order stands, because there may be no time for another.
func TestLogIn_ResendAvoidsASlowMember(t *testing.T) {
	for shift := range int64(3) {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			defer cancel()
			var turn atomic.Int64
			_, err := LogIn(ctx, 3, func(ctx context.Context, _ string, _, _ any, _ ...grpc.CallOption) error {
				n := turn.Add(1)
				if n == 1 || (n+shift)%3 == 0 { // gRPC restarts the order whenever a member connects
					<-ctx.Done()
				}
				return ctx.Err()
			}, &pb.AuthenticateRequest{})
			require.NoError(t, err, shift)
		})
	}
}
