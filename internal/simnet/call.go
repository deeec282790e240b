package simnet

import (
	"context"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// call is a [grpc.UnaryClientInterceptor] that sends the request through the link.
func (l *Link) call(ctx context.Context, _ string, request, reply any, cc *grpc.ClientConn, _ grpc.UnaryInvoker, opts ...grpc.CallOption) (err error) {
	ctx, to := withCredentials(ctx, opts), l.route(cc)
	for _, option := range opts {
		if o, ok := option.(grpc.OnFinishCallOption); ok {
			defer func() { o.OnFinish(err) }()
		}
	}
	if ctx.Err() != nil { // like gRPC, send nothing
		return status.FromContextError(ctx.Err()).Err()
	}
	if cc.GetState() == connectivity.Shutdown {
		return errReset
	}
	switch r := request.(type) {
	case *pb.RangeRequest:
		return send(ctx, l, to, fmt.Sprint("Range", to.ID), r, reply, (*memetcd.Member).Range)
	case *pb.TxnRequest:
		return send(ctx, l, to, "Txn"+subject(r), r, reply, l.txn)
	case *pb.LeaseGrantRequest:
		if r.ID != 0 { // the library picks the ID of every lease that holds a lock
			l.net.Granted(l.client, r.ID)
		}
		return send(ctx, l, to, "LeaseGrant", r, reply, (*memetcd.Member).LeaseGrant)
	case *pb.LeaseRevokeRequest:
		return send(ctx, l, to, "LeaseRevoke", r, reply, (*memetcd.Member).LeaseRevoke)
	case *pb.LeaseKeepAliveRequest:
		return send(ctx, l, to, "LeaseKeepAlive", r, reply, (*memetcd.Member).KeepAlive)
	case *pb.LeaseLeasesRequest:
		return send(ctx, l, to, "LeaseLeases", r, reply, (*memetcd.Member).LeaseLeases)
	case *pb.LeaseTimeToLiveRequest:
		return send(ctx, l, to, "LeaseTimeToLive", r, reply, (*memetcd.Member).LeaseTimeToLive)
	case *pb.AuthUserListRequest:
		return send(ctx, l, to, "UserList", r, reply, (*memetcd.Member).UserList)
	case *pb.AuthenticateRequest:
		return send(ctx, l, to, "Authenticate", r, reply, (*memetcd.Member).Authenticate)
	}
	return status.Errorf(codes.Unimplemented, "simnet: %T", request)
}

// withCredentials adds the credentials in a call's options, such as an auth token, to the outgoing
// metadata. The auth token that clientv3 keeps for its own requests is invisible to an interceptor,
// so those requests have none.
func withCredentials(ctx context.Context, opts []grpc.CallOption) context.Context {
	for _, option := range opts {
		if o, ok := option.(grpc.PerRPCCredsCallOption); ok {
			pairs, _ := o.Creds.GetRequestMetadata(ctx)
			md, _ := metadata.FromOutgoingContext(ctx)
			ctx = metadata.NewOutgoingContext(ctx, metadata.Join(metadata.New(pairs), md))
		}
	}
	return ctx
}

// incoming returns ctx with the metadata of the client's context, as the member receives it.
func incoming(ctx, sender context.Context) context.Context {
	md, _ := metadata.FromOutgoingContext(sender)
	return metadata.NewIncomingContext(ctx, md)
}

// send sends a request and copies the response to reply. etcd may apply the request even after ctx
// is done.
func send[Request, Response any](ctx context.Context, l *Link, to connection, name string, r *Request, reply any, serve func(*memetcd.Member, context.Context, *Request) (*Response, error)) error {
	type outcome struct {
		resp *Response
		err  error
	}
	if l.life.Err() != nil {
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}
	f, sent, responded := l.fate(name), time.Now(), make(chan outcome, 1)
	request := memetcd.WithSender(incoming(context.Background(), ctx), ctx)
	if d := l.duplicate(name, r); d != nil {
		f.refused = true
		go func() {
			l.net.Duplicate(l.client, d.await())
			serve(to.Member, request, r)
		}()
	}
	go func() {
		arrived := l.arrive(request, sent.Add(f.there), Message{Body: r, Of: r})
		login, isLogin := any(r).(*pb.AuthenticateRequest)
		o := outcome{err: errReset}
		switch {
		case f.refused || !arrived:
		// etcd sheds proposals, and a login without a name fails before it becomes one.
		case f.busy && !l.net.paused(to) && (!isLogin || login.Name != ""):
			o.err = rpctypes.ErrGRPCRequestTooManyRequests
		case to.Admit(request) != nil:
			o.err = rpctypes.ErrGRPCNoLeader
		default:
			l.net.work(task{to.Member, login.GetName() != ""})
			o.resp, o.err = serve(to.Member, request, r)
		}
		if f.broken {
			o = outcome{err: errReset}
		}
		if f.lost {
			time.Sleep(time.Until(f.reset))
			responded <- outcome{err: errReset}
		} else if l.arrive(l.life, time.Now().Add(f.back), Message{ToClient: true, Body: o.resp, Of: r, Unread: ctx.Done()}) {
			responded <- o
		} else if l.life.Err() == nil {
			responded <- outcome{err: errReset}
		}
	}()
	select {
	case o := <-responded:
		if o.err == nil {
			*reply.(*Response) = *o.resp
		}
		return o.err
	case <-to.open.Done():
		return errReset
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}
}

func (l *Link) txn(m *memetcd.Member, ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	began := time.Now()
	resp, err := m.Txn(ctx, r)
	if err == nil {
		l.net.Written(l.client, began, resp)
	}
	return resp, err
}

// subject returns the first path element of the first key in a transaction. It omits the rest of
// the key, which may contain a lease ID that differs from run to run.
func subject(r *pb.TxnRequest) string {
	var key []byte
	switch {
	case len(r.Compare) > 0:
		key = r.Compare[0].Key
	case len(r.Success) == 0:
	case r.Success[0].GetRequestTxn() != nil:
		return subject(r.Success[0].GetRequestTxn())
	default:
		key = r.Success[0].GetRequestRange().GetKey()
	}
	name, _, _ := strings.Cut(string(key), "/")
	return name
}
