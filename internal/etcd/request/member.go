package request

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/login"
	"github.com/PumpkinSeed/locker/internal/etcd/member"
)

// A Member sends requests on one route, without retries. It attaches the auth token, and converts
// errors with [failure.Error].
type Member struct {
	conn         *Conn
	Route        *member.Route
	failedBefore bool // the caller has tried this route before, without success
}

// Member returns the best member for a stream, after a login if one is needed.
func (c *Conn) Member(ctx context.Context, tried member.Tried) (Member, error) {
	if err := c.awaitLogin(ctx); err != nil {
		return Member{}, err
	}
	route, err := c.Pick(ctx, member.Request, tried)
	return Member{conn: c, Route: route, failedBefore: slices.Contains(tried, route)}, err
}

// noRecvLimit lifts gRPC's 4 MiB limit on responses, as clientv3 does for its own calls.
var noRecvLimit = grpc.MaxCallRecvMsgSize(math.MaxInt32)

// Call sends a unary request with one of the methods of the member's Route. For a transaction, use
// [Member.Txn] instead.
func Call[Request, Response any](
	ctx context.Context,
	m Member,
	send func(context.Context, Request, ...grpc.CallOption) (Response, error),
	req Request,
	opts ...grpc.CallOption,
) (resp Response, err error) {
	token, err := m.conn.session.Await(ctx)
	if err != nil {
		return resp, err
	}

	// An auth token from the program's etcd client may be dead, which makes the request hang. Guard
	// then cancels the request, so that its retry logs in.
	ctx, done := m.conn.session.Guard(ctx, token)
	defer done()

	opts = append(opts, noRecvLimit)
	resp, err = send(ctx, req, token.Attach(opts...)...)
	return resp, m.conn.session.Check(token, m.Route, err) // may discard a rejected auth token
}

var errStaleRead = errors.New("etcd member returned stale data")

// emptyTxn goes through Raft because it contains a nested transaction. It changes nothing, and
// needs no permission on any key.
var emptyTxn = &pb.TxnRequest{
	Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{}}}},
}

// Txn sends a transaction, and checks that its response can be trusted.
func (m Member) Txn(ctx context.Context, t *pb.TxnRequest) (*pb.TxnResponse, error) {
	c := m.conn
	throughRaft, needsQuorum := classifyTxn(t)
	c.noteProbeKey(t)

	sent := c.Now() // the known revision and Raft term, to check the response against
	resp, err := m.sendTxn(ctx, t)
	if err != nil {
		return nil, err
	}
	if throughRaft {
		return resp, c.ObserveQuorum(sent, resp.Header)
	}

	// ErrStaleLeader is ignored here, because the revision shows whether a read is stale.
	if err := c.Observe(resp.Header); errors.Is(err, failure.ErrTwoClusters) {
		return nil, err
	}
	if needsQuorum && sent.Lags(resp.Header) {
		// An etcd leader that was paused may return stale data. Only a request that goes through
		// Raft can distinguish that from a rollback. The nested call reports a rollback to
		// Config.OnDataLost, so its result isn't needed.
		m.Txn(ctx, emptyTxn)
		return nil, errStaleRead
	}

	sent.Committed(resp.Header.GetRevision()) // later reads must not be older
	return resp, nil
}

// sendTxn sends a transaction without checking its response.
//
// The interceptor of a program's etcd client silently resends a transaction that a proxy has
// canceled, although etcd may have applied it. The second response could then show the effect of
// the first attempt, which the caller would not expect. So if any attempt fails with an unknown
// outcome, sendTxn returns the first such error, even if a later attempt succeeds.
func (m Member) sendTxn(ctx context.Context, t *pb.TxnRequest) (*pb.TxnResponse, error) {
	var unknownOutcome error
	afterEachAttempt := grpc.OnFinish(func(err error) {
		err = failure.Error(err)
		if unknownOutcome == nil && err != nil && !failure.Classify(err).NotApplied {
			unknownOutcome = err
		}
	})

	resp, err := Call(ctx, m, m.Route.KV.Txn, t, afterEachAttempt)
	if unknownOutcome != nil {
		return nil, unknownOutcome
	}
	return resp, err
}

// classifyTxn reports how etcd serves a transaction. Everything but plain reads goes through Raft,
// and everything but serializable reads needs a quorum.
func classifyTxn(t *pb.TxnRequest) (throughRaft, needsQuorum bool) {
	for _, op := range slices.Concat(t.Success, t.Failure) {
		read := op.GetRequestRange()
		if read == nil {
			throughRaft = true
		}
		if !read.GetSerializable() { // also true if op isn't a read
			needsQuorum = true
		}
	}
	return throughRaft, needsQuorum
}

// noteProbeKey takes the key for probes from a transaction, unless the Conn already has one.
func (c *Conn) noteProbeKey(t *pb.TxnRequest) {
	if c.probeKey.Load() != nil {
		return
	}
	if key := keyReadBy(t); key != nil {
		c.probeKey.Store(new(key))
	}
}

// keyReadBy returns a key that a transaction needs permission to read, or nil.
func keyReadBy(t *pb.TxnRequest) []byte {
	switch {
	case len(t.GetCompare()) > 0:
		return t.Compare[0].Key
	case len(t.GetSuccess()) == 0:
		return nil
	case t.Success[0].GetRequestTxn() != nil: // nested, as in a group commit
		return keyReadBy(t.Success[0].GetRequestTxn())
	}
	return t.Success[0].GetRequestRange().GetKey()
}

// probe is the Probe function of the Conn's [member.Set]. It neither waits for a login nor causes
// one.
func (c *Conn) probe(ctx context.Context, route *member.Route) (member.Reply, error) {
	// A dead auth token makes probes hang too, so a slow probe has the auth token checked.
	suspectTimer := time.AfterFunc(login.SuspectAfter, c.session.Suspect)
	defer suspectTimer.Stop()

	// This must not be a transaction: etcd 3.5.0 to 3.5.6 crash if a read-only one is canceled.
	read := &pb.RangeRequest{Key: []byte{0}, CountOnly: true}
	key := c.probeKey.Load()
	if key != nil {
		read.Key = *key // the user probably has permission for this key
	}

	opts := c.session.Known().Attach(grpc.WaitForReady(true))
	resp, err := route.KV.Range(ctx, read, opts...)
	if errors.Is(failure.Error(err), rpctypes.ErrPermissionDenied) {
		c.probeKey.CompareAndSwap(key, nil) // the next transaction supplies another key
	}

	header := resp.GetHeader()
	if header == nil {
		return member.Reply{}, err
	}
	if trustErr := c.Observe(header); trustErr != nil {
		// The member has responded, so the probe hasn't failed, but the header can't be trusted.
		return member.Reply{}, err // err is nil
	}
	return member.Reply{Member: header.MemberId, Term: header.RaftTerm}, nil
}
