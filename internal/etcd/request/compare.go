package request

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A comparison finds out why a request is overdue. It sends each member a probe, which is a
// linearizable read of one key, and compares the response times:
//
//   - If all members respond at about the same time, however slowly, the cluster is slow. The
//     client waits longer before it calls the next request overdue.
//   - If one is silent well after another has responded, it is bad. The client opens a new
//     connection to each endpoint, and pins the route to the first one that responds.
//   - If none responds, etcd has no quorum or the client's connections are dead. The client tries
//     new connections, but keeps the old ones unless a new one responds first.
//
// The probes take the round-robin route, on which consecutive requests reach every member, so a
// healthy or slow cluster gets no new connections. Concurrent requests can make the probes miss a
// member, in which case the overdue request asks for another comparison.
//
// Probes don't require an etcd leader. Without one, they wait inside etcd, which costs less than
// polling and reveals the end of an election immediately. The exception is the first attempt of a
// probe during an unexplained silence. Its rejection lets a request that times out name the cause.
type comparison struct {
	router  *router
	hurry   time.Duration // caps each wait, for a request that is near its deadline
	answers chan answer
	over    context.Context // canceled when no more answers are read

	// Used only by the goroutine that calls run:
	finding
	knownTerm uint64   // the Raft term when the overdue request was sent
	all, own  *round   // probes on the round-robin and the current route; may be one round
	best      *Route   // the first new connection that responded
	widened   int      // how often the widen method has sent more probes
	responded []string // the endpoints of all new connections that responded
}

// A finding is what a comparison has learned about the cluster as a whole. Its durations are
// measured from the start of the comparison.
type finding struct {
	began, ended time.Time
	first        time.Duration // time that the first response took to arrive
	last         time.Duration // time until the current route had fully responded; 0 if it is bad
	term         uint64        // the highest Raft term in a response; 0 if all probes were denied
	election     time.Time     // when etcd rejected a probe because its leader had changed
}

// A round is the set of probes that one comparison sends on an existing route.
type round struct {
	route *Route
	began time.Time

	// Guarded by router.mu:
	silent int           // probes without a response, even if they have timed out
	took   time.Duration // time until the most recent response
	prompt []string      // the addresses that responded before the route was judged
	judged bool
}

// An answer is a response to a probe.
type answer struct {
	fresh    *Route // the new connection that responded, or nil
	took     time.Duration
	term     uint64
	election time.Time
}

// compare starts a comparison, unless one is running. If the previous comparison was too recent,
// compare starts none and returns how long the caller must wait.
//
//   - hurry caps each wait within the comparison.
//   - age is how long the overdue request has been in flight. It is 0 if that time says nothing
//     about the cluster's usual latency.
//   - term is the Raft term that was known when the request was sent. 0 selects the term that is
//     known now.
//   - urgent starts the comparison even if the previous one was too recent.
func (r *router) compare(hurry, age time.Duration, term uint64, urgent bool) (wait time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !urgent {
		wait = max(0, time.Until(r.nextComparison))
	}
	if wait > 0 || r.comparing {
		return wait
	}
	r.comparing = r.conn.tasks.Go(func() {
		over, cancel := context.WithTimeout(r.conn.life, probeTimeout)
		defer cancel()
		k := &comparison{router: r, hurry: hurry, answers: make(chan answer), over: over}
		k.began, k.knownTerm = time.Now(), cmp.Or(term, r.conn.Now().Term())
		tolerance := k.run()
		if k.conclude(age) {
			k.logPin(tolerance)
		}
	})
	return 0
}

// run sends the probes. It returns once the current route has responded, a better route is known,
// or the comparison times out. The result is how long the other members were given after the first
// response.
func (k *comparison) run() (tolerance time.Duration) {
	r, c := k.router, k.router.conn
	r.mu.Lock()
	previous := r.found.last
	r.mu.Unlock()
	k.all = k.ask(r.roundRobin, c.Members()+r.shuffle())
	k.own = k.all
	if current := r.acquire(); current.pinned() {
		k.own = k.ask(current, 1)
	}
	stall := max(minTolerance, min(stallTime, k.hurry), c.leeway(previous))
	stalled, dialed := time.After(stall), false
	var verdict <-chan time.Time
	for judged := false; ; {
		select {
		case a := <-k.answers:
			if k.record(a); verdict == nil {
				k.first, tolerance = time.Since(k.began), k.tolerance(a.took)
				verdict, stalled = time.After(tolerance), nil
			}
		case <-stalled:
			dialed = k.widen(dialed)
			stall *= 2
			stalled = time.After(stall)
		case <-verdict:
			if judged = true; k.judge() && k.best == nil {
				k.dialAll()
			}
		case <-k.over.Done():
			return tolerance
		}
		r.mu.Lock()
		ownDone, allDone := k.own.silent == 0, k.all.silent == 0
		r.mu.Unlock()
		if ownDone && k.last == 0 {
			k.last = max(time.Since(k.began), 1)
		}
		switch {
		// The current route is kept even if its last member responds after the tolerance has run
		// out, provided that no new connection has responded first. That member is no worse than
		// the rest of the cluster.
		case ownDone && (allDone || judged):
			k.judge()
			return tolerance
		case judged && k.best != nil:
			return tolerance
		}
	}
}

// elected reports whether etcd has changed its leader during the comparison, or shortly before.
func (k *comparison) elected() bool {
	return !k.election.IsZero() || k.knownTerm > 0 && k.term > k.knownTerm
}

// tolerance returns how long the other members may take, given the latency of the first response.
// That is normally four times the latency, within minTolerance and maxTolerance. A request that is
// near its deadline can make it shorter, and a cluster that has recently been slow can make it
// longer, up to maxLeeway. After an election, it is always minTolerance.
func (k *comparison) tolerance(first time.Duration) time.Duration {
	if k.elected() {
		// The first response may have been waiting for the election, so its latency means nothing.
		// There is no time to allow for a slow cluster either, because the requests that etcd has
		// dropped can't be resent until the comparison has a result.
		return minTolerance
	}
	// A follower needs three network round trips where the etcd leader needs one.
	slack := max(minTolerance, min(4*first, maxTolerance))
	return max(min(slack, k.hurry), k.router.conn.leeway(first))
}

func (k *comparison) record(a answer) {
	k.term = max(k.term, a.term)
	if a.election.After(k.election) {
		k.election = a.election
	}
	if a.fresh != nil {
		if k.responded = append(k.responded, a.fresh.member); k.best == nil {
			k.best = a.fresh
		}
	}
}

// judge records for each route whether it has a silent member, and reports whether the current
// route has one.
func (k *comparison) judge() (bad bool) {
	r := k.router
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, round := range []*round{k.all, k.own} {
		round.judged = true
		switch earlier := round.route.outrun; {
		case round.silent == 0:
			round.route.outrun = nil
		// If an earlier round still has a silent probe, keep that round, which shows a longer
		// silence.
		case earlier == nil || earlier.silent == 0:
			round.route.outrun = round
		}
	}
	// If a better route is known, don't wake the watchdogs yet: their resends would take the bad
	// route again. The conclude method wakes them after it has pinned the better route.
	if k.best == nil {
		r.judging = true
		r.notify()
	}
	return k.own.silent > 0
}

// widen sends more probes while none has had a response, either over new connections or on the
// round-robin route. dialed reports whether the comparison has already tried new connections, and
// widen returns its new value.
//
// With several endpoints, one set of new connections is enough, because gRPC keeps dialing. With a
// single endpoint, widen dials every time, because each new connection may reach another member
// behind a load balancer.
func (k *comparison) widen(dialed bool) bool {
	c := k.router.conn
	c.redial()
	// With several endpoints, a client that has never had a response doesn't dial, because its
	// connections are still new.
	if c.Members() == 1 || !dialed && c.hasResponded() {
		k.dialAll()
		return true
	}
	// Send one more probe, because the earlier ones may have been lost, or may carry an auth token
	// that etcd ignores. If other clients share the connection, the earlier probes may also have
	// all reached the same bad member. A comparison that hasn't dialed therefore sends a full set
	// the second time it gets here.
	n := 1
	if k.widened++; !dialed && k.widened == 2 {
		n = c.Members()
	}
	k.ask(k.router.roundRobin, n)
	return dialed
}

// conclude publishes the outcome, and reports whether it has pinned the route.
func (k *comparison) conclude(age time.Duration) (pinned bool) {
	r, c := k.router, k.router.conn
	k.ended = time.Now()
	elected := k.elected()
	if k.last > 0 && !elected {
		c.tolerate(age + k.last)
	}
	gap := c.leeway(k.last)
	if elected {
		gap = 0    // the resent requests may reach the failed leader
		c.redial() // the election may mean that members are back
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.comparing, r.judging, r.nextComparison = false, false, k.ended.Add(gap)
	if k.own.judged {
		r.found = k.finding
	}
	if pinned = k.own.judged && k.last == 0 && k.best != nil && k.over.Err() == nil; pinned {
		r.pin(k.best)
	}
	r.notify()
	return pinned
}

// logPin logs the new route. To be able to name the bad member, it first gives the other members
// time to respond on their new connections.
func (k *comparison) logPin(tolerance time.Duration) {
	c := k.router.conn
	silent := func() []string {
		return slices.DeleteFunc(c.Etcd.Endpoints(), func(e string) bool { return slices.Contains(k.responded, e) })
	}
	ctx, cancel := context.WithTimeout(k.over, tolerance)
	defer cancel()
	for len(silent()) > 0 && ctx.Err() == nil {
		select {
		case a := <-k.answers:
			k.record(a)
		case <-ctx.Done():
		}
	}
	cause := "the previous connection is slow or unresponsive"
	if bad := silent(); len(bad) > 0 {
		cause = "slow or unresponsive: " + strings.Join(bad, ", ")
	}
	c.Log.Info("locker: sending requests to one etcd member", "member", k.best.member, "cause", cause)
}

// ask sends n probes on an existing route. If the route is pinned, n must be 1, and the caller must
// have acquired the route, which ask releases when the probe is done.
func (k *comparison) ask(on *Route, n int) *round {
	r := k.router
	round := &round{route: on, began: time.Now(), silent: n}
	for range n {
		r.conn.tasks.Go(func() {
			defer r.release(on)
			a, address, ok := k.probe(on)
			if !ok {
				return
			}
			r.mu.Lock()
			round.took = time.Since(round.began)
			if round.silent--; !round.judged {
				round.prompt = append(round.prompt, address)
			}
			r.mu.Unlock()
			k.deliver(a)
		})
	}
	return round
}

// dialAll probes each endpoint over a new connection. A single endpoint gets two, because one of
// them may reach the bad member again.
func (k *comparison) dialAll() {
	endpoints := k.router.conn.Etcd.Endpoints()
	if len(endpoints) == 1 {
		endpoints = append(endpoints, endpoints[0])
	}
	for _, endpoint := range endpoints {
		k.router.conn.tasks.Go(func() { k.dial(endpoint) })
	}
}

// dial opens a connection and probes it. If the route is then pinned to that connection, dial keeps
// it open for as long as it is in use.
func (k *comparison) dial(endpoint string) {
	c := k.router.conn
	cc := c.dial(k.over, endpoint)
	if cc == nil {
		return
	}
	defer cc.Close()
	fresh := newRoute(cc, endpoint)
	a, _, ok := k.probe(fresh)
	if !ok {
		return
	}
	a.fresh = fresh
	k.deliver(a)
	<-k.over.Done()
	k.router.release(fresh)
	select {
	case <-fresh.unused:
	case <-c.life.Done():
	case <-c.Etcd.Ctx().Done():
	}
}

func (k *comparison) deliver(a answer) {
	select {
	case k.answers <- a:
	case <-k.over.Done():
	}
}

// probe reads a key. It reports whether a member responded, and returns that member's address. It
// retries transient errors until the comparison is over. A denial counts as a response, because
// etcd checks permissions and auth tokens only after it has confirmed quorum and caught up.
func (k *comparison) probe(on *Route) (a answer, address string, ok bool) {
	c := k.router.conn
	if on.kv == nil {
		c.probed()
		return a, "", true
	}
	defer k.router.startProbe()()
	ctx, cancel := context.WithTimeout(context.WithValue(c.authTokens.mark(c.life), probeKey{}, true), probeTimeout)
	defer cancel()
	began := time.Now()
	for backoff := MinBackoff; ; backoff = min(2*backoff, MaxBackoff) {
		var from peer.Peer
		key := c.readable.Load()
		// This must not be a transaction: etcd 3.5.0 to 3.5.6 crash if a read-only one is canceled.
		read := &pb.RangeRequest{Key: []byte{0}, CountOnly: true}
		if key != nil {
			read.Key = *key
		}
		attempt := ctx
		if backoff == MinBackoff && k.unexplained() {
			attempt = clientv3.WithRequireLeader(ctx)
		}
		c.Sent()
		resp, err := withoutLogin(attempt, on.kv.Range, read, grpc.WaitForReady(true), grpc.Peer(&from))
		if err = Error(err); err == nil || ctx.Err() == nil && !Classify(err).Transient {
			if errors.Is(err, rpctypes.ErrPermissionDenied) {
				c.readable.CompareAndSwap(key, nil)
			}
			if AuthTokenRejected(err) {
				c.authTokens.perStream.probeRejected(began)
			}
			if header := resp.GetHeader(); header != nil && c.Observe(header) == nil {
				a.term = header.RaftTerm
			}
			if from.Addr != nil {
				address = from.Addr.String()
			}
			a.took = time.Since(began)
			c.probed()
			return a, address, true
		}
		switch {
		case errors.Is(err, rpctypes.ErrLeaderChanged):
			a.election = time.Now()
		case errors.Is(err, rpctypes.ErrNoLeader):
			c.Failed(err)
		}
		if syncutil.Sleep(k.over, backoff); k.over.Err() != nil {
			return a, "", false
		}
	}
}

// unexplained reports whether all members have been silent for a long time, and none has said that
// it has no etcd leader.
func (k *comparison) unexplained() bool {
	c, silence := k.router.conn, time.Since(k.began)
	return silence >= stallTime && c.sinceProbed() >= silence && !errors.Is(c.LastErr(), rpctypes.ErrNoLeader)
}

// startProbe counts a probe as in flight until the returned function is called.
func (r *router) startProbe() (done func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.probing++
	r.lastProbe = time.Now()
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.probing--; r.probing == 0 {
			r.notify()
		}
	}
}

// Drain waits for the probes that are in flight. It should precede [Conn.Close], which cancels
// them, because etcd before 3.7 counts a canceled probe as a failed RPC. Drain gives up when ctx is
// done, or when the probes have taken longer than a healthy member would need.
func (c *Conn) Drain(ctx context.Context) {
	r := &c.router
	r.mu.Lock()
	sent := r.lastProbe
	r.mu.Unlock()
	farthest, _ := c.distance()
	// The distance was measured at startup. A probe on a new connection needs up to three more
	// round trips than that measurement did.
	ctx, cancel := context.WithDeadline(ctx, sent.Add(max(minTolerance, c.patience(), c.Delay())+3*farthest))
	defer cancel()
	r.await(ctx.Done(), func() bool { return r.probing == 0 })
}
