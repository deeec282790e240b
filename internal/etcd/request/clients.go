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

// NoRecvLimit removes gRPC's limit of 4 MiB for an answer. clientv3 does the same for its own
// calls.
var NoRecvLimit = grpc.MaxCallRecvMsgSize(math.MaxInt32)

// kvClient checks the answers to transactions, and returns the errors of etcd.
type kvClient struct {
	pb.KVClient
	conn *Conn
}

var errStaleRead = errors.New("etcd member returned stale data")

// Txn returns the first error that leaves the outcome unknown, even if a later attempt succeeds.
// The interceptor of clientv3 resends a transaction that a proxy has cancelled, although etcd may
// have applied it. The caller would not expect the effect of that first attempt in the second
// answer.
func (k kvClient) Txn(ctx context.Context, t *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	var unknown error
	rejected := false // a member has refused the token, and etcd's client has got another one
	attempted := grpc.OnFinish(func(err error) {
		if err = Error(err); unknown == nil && err != nil && !Classify(err).NotApplied {
			unknown = err
		}
		if rejected && (err == nil || AuthTokenRejected(err)) {
			k.conn.recheck()
		}
		rejected = AuthTokenRejected(err)
	})
	var throughRaft, needsQuorum bool // etcd sends everything but plain reads through Raft
	for _, op := range slices.Concat(t.Success, t.Failure) {
		throughRaft = throughRaft || op.GetRequestRange() == nil
		needsQuorum = needsQuorum || !op.GetRequestRange().GetSerializable()
	}
	sent := k.conn.Now()
	resp, err := call(ctx, k.conn, k.KVClient.Txn, t, append(opts, NoRecvLimit, attempted)...)
	if err = cmp.Or(unknown, err); err != nil {
		return nil, Error(err)
	}
	if throughRaft {
		return resp, k.conn.ObserveQuorum(sent, resp.Header)
	}
	// The term does not matter, because the revision shows whether a read is old.
	if err := k.conn.Observe(resp.Header); errors.Is(err, ErrTwoClusters) {
		return nil, err
	}
	if needsQuorum && sent.Lags(resp.Header) {
		// A leader that was paused may return old data. Only an answer through Raft shows whether
		// the cluster was rolled back.
		k.Txn(ctx, emptyTxn)
		return nil, errStaleRead
	}
	sent.Committed(resp.Header.GetRevision())
	return resp, nil
}

// leaseClient sends its requests with call.
type leaseClient struct {
	pb.LeaseClient
	conn *Conn
}

func (l leaseClient) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest, opts ...grpc.CallOption) (*pb.LeaseGrantResponse, error) {
	return call(ctx, l.conn, l.LeaseClient.LeaseGrant, r, opts...)
}

func (l leaseClient) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest, opts ...grpc.CallOption) (*pb.LeaseRevokeResponse, error) {
	return call(ctx, l.conn, l.LeaseClient.LeaseRevoke, r, opts...)
}

func (l leaseClient) LeaseTimeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest, opts ...grpc.CallOption) (*pb.LeaseTimeToLiveResponse, error) {
	return call(ctx, l.conn, l.LeaseClient.LeaseTimeToLive, r, opts...)
}

// authClient sends its requests with call.
type authClient struct {
	pb.AuthClient
	conn *Conn
}

func (a authClient) UserList(ctx context.Context, r *pb.AuthUserListRequest, opts ...grpc.CallOption) (*pb.AuthUserListResponse, error) {
	return call(ctx, a.conn, a.AuthClient.UserList, r, opts...)
}

// KeepAliveOnce sends a single keepalive, without retries. On the wire, a unary call is a stream
// with one message in each direction, but clientv3 doesn't log in before it sends one.
func (c *Conn) KeepAliveOnce(ctx context.Context, r *pb.LeaseKeepAliveRequest) (*pb.LeaseKeepAliveResponse, error) {
	if err := c.authTokens.perStream.await(ctx, c); err != nil {
		return nil, err
	}
	invoke := func(ctx context.Context, r *pb.LeaseKeepAliveRequest, opts ...grpc.CallOption) (*pb.LeaseKeepAliveResponse, error) {
		resp := &pb.LeaseKeepAliveResponse{}
		return resp, c.Etcd.ActiveConnection().Invoke(ctx, "/etcdserverpb.Lease/LeaseKeepAlive", r, resp, opts...)
	}
	return call(c.authTokens.mark(clientv3.WithRequireLeader(ctx)), c, invoke, r)
}
