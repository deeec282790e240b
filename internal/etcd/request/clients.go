package request

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// NoRecvLimit lifts gRPC's 4 MiB limit on responses, as clientv3 does for its own calls.
var NoRecvLimit = grpc.MaxCallRecvMsgSize(math.MaxInt32)

// A kvClient checks each transaction's response against the cluster's identity and history, and
// converts gRPC errors with [Error]. Like the other clients in this file, it uses the current
// route, and implements only the methods that locker needs.
type kvClient struct {
	pb.KVClient
	conn *Conn
}

var errStaleRead = errors.New("etcd member returned stale data")

// Txn sends a transaction.
//
// clientv3's interceptor silently resends a transaction that a proxy has canceled, although etcd
// may have applied it. The second response could then show the effect of the first attempt, which
// the caller would not expect. So if any attempt fails with an unknown outcome, Txn returns the
// first such error, even if a later attempt succeeds.
func (k kvClient) Txn(ctx context.Context, t *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	var unknown error
	rejected := false // the previous attempt's auth token was rejected, so clientv3 refreshed it
	attempted := grpc.OnFinish(func(err error) {
		if err = Error(err); unknown == nil && err != nil && !Classify(err).NotApplied {
			unknown = err
		}
		if rejected && (err == nil || AuthTokenRejected(err)) {
			k.conn.recheck() // the rejection may have come from another cluster
		}
		rejected = AuthTokenRejected(err)
	})
	var throughRaft, needsQuorum bool // etcd sends everything but plain reads through Raft
	for _, op := range slices.Concat(t.Success, t.Failure) {
		throughRaft = throughRaft || op.GetRequestRange() == nil
		needsQuorum = needsQuorum || !op.GetRequestRange().GetSerializable()
	}
	if k.conn.readable.Load() == nil {
		if key := keyReadBy(t); key != nil {
			k.conn.readable.Store(new(key))
		}
	}
	sent := k.conn.Now()
	on := k.conn.router.acquire()
	defer k.conn.router.release(on)
	resp, err := call(ctx, k.conn, on.kv.Txn, t, append(opts, NoRecvLimit, attempted)...)
	if err = cmp.Or(unknown, err); err != nil {
		return nil, Error(err)
	}
	if throughRaft {
		return resp, k.conn.ObserveQuorum(sent, resp.Header)
	}
	// ErrStaleLeader is ignored here, because the revision shows whether a read is stale.
	if err := k.conn.Observe(resp.Header); errors.Is(err, ErrTwoClusters) {
		return nil, err
	}
	if needsQuorum && sent.Lags(resp.Header) {
		// An etcd leader that was paused may return stale data. Only a request that goes through
		// Raft can distinguish that from a rollback.
		k.Txn(ctx, emptyTxn)
		return nil, errStaleRead
	}
	sent.Committed(resp.Header.GetRevision())
	return resp, nil
}

// keyReadBy returns a key that a transaction needs permission to read, or nil.
func keyReadBy(t *pb.TxnRequest) []byte {
	switch {
	case len(t.GetCompare()) > 0:
		return t.Compare[0].Key
	case len(t.GetSuccess()) == 0:
		return nil
	case t.Success[0].GetRequestTxn() != nil:
		return keyReadBy(t.Success[0].GetRequestTxn())
	}
	return t.Success[0].GetRequestRange().GetKey()
}

// A leaseClient sends its unary requests through [call].
type leaseClient struct {
	pb.LeaseClient
	conn *Conn
}

func (l leaseClient) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest, opts ...grpc.CallOption) (*pb.LeaseGrantResponse, error) {
	on := l.conn.router.acquire()
	defer l.conn.router.release(on)
	return call(ctx, l.conn, on.lease.LeaseGrant, r, opts...)
}

func (l leaseClient) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest, opts ...grpc.CallOption) (*pb.LeaseRevokeResponse, error) {
	on := l.conn.router.acquire()
	defer l.conn.router.release(on)
	return call(ctx, l.conn, on.lease.LeaseRevoke, r, opts...)
}

func (l leaseClient) LeaseTimeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest, opts ...grpc.CallOption) (*pb.LeaseTimeToLiveResponse, error) {
	on := l.conn.router.acquire()
	defer l.conn.router.release(on)
	return call(ctx, l.conn, on.lease.LeaseTimeToLive, r, opts...)
}

// An authClient sends UserList through [call].
type authClient struct {
	pb.AuthClient
	conn *Conn
}

func (a authClient) UserList(ctx context.Context, r *pb.AuthUserListRequest, opts ...grpc.CallOption) (*pb.AuthUserListResponse, error) {
	on := a.conn.router.acquire()
	defer a.conn.router.release(on)
	return call(ctx, a.conn, on.auth.UserList, r, opts...)
}

// KeepAliveOnce sends a single keepalive, without retries. It uses a unary call, because clientv3
// logs in before a stream but not before a unary call. etcd can't tell the difference: on the wire,
// a unary call is a stream with one message in each direction.
func (c *Conn) KeepAliveOnce(ctx context.Context, r *pb.LeaseKeepAliveRequest) (*pb.LeaseKeepAliveResponse, error) {
	if err := c.authTokens.perStream.await(ctx, c); err != nil {
		return nil, err
	}
	on := c.router.acquire()
	defer c.router.release(on)
	invoke := func(ctx context.Context, r *pb.LeaseKeepAliveRequest, opts ...grpc.CallOption) (*pb.LeaseKeepAliveResponse, error) {
		resp := &pb.LeaseKeepAliveResponse{}
		return resp, on.cc.Invoke(ctx, "/etcdserverpb.Lease/LeaseKeepAlive", r, resp, opts...)
	}
	return call(c.authTokens.mark(clientv3.WithRequireLeader(ctx)), c, invoke, r)
}
