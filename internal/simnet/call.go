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
	ctx = withCredentials(ctx, opts)
	conn := l.route(cc)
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
		return send(ctx, l, conn, fmt.Sprint("Range", conn.ID), r, reply, (*memetcd.Member).Range)
	case *pb.TxnRequest:
		return send(ctx, l, conn, "Txn"+subject(r), r, reply, l.txn)
	case *pb.LeaseGrantRequest:
		if r.ID != 0 { // the library picks the ID of every lease that holds a lock
			l.net.Granted(l.client, r.ID)
		}
		return send(ctx, l, conn, "LeaseGrant", r, reply, (*memetcd.Member).LeaseGrant)
	case *pb.LeaseRevokeRequest:
		return send(ctx, l, conn, "LeaseRevoke", r, reply, (*memetcd.Member).LeaseRevoke)
	case *pb.LeaseKeepAliveRequest:
		return send(ctx, l, conn, "LeaseKeepAlive", r, reply, (*memetcd.Member).KeepAlive)
	case *pb.LeaseLeasesRequest:
		return send(ctx, l, conn, "LeaseLeases", r, reply, (*memetcd.Member).LeaseLeases)
	case *pb.LeaseTimeToLiveRequest:
		return send(ctx, l, conn, "LeaseTimeToLive", r, reply, (*memetcd.Member).LeaseTimeToLive)
	case *pb.AuthUserListRequest:
		return send(ctx, l, conn, "UserList", r, reply, (*memetcd.Member).UserList)
	case *pb.AuthenticateRequest:
		return send(ctx, l, conn, "Authenticate", r, reply, (*memetcd.Member).Authenticate)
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

// A handler is the method with which a member serves one kind of request.
type handler[Request, Response any] func(*memetcd.Member, context.Context, *Request) (*Response, error)

// send sends a request and copies the response to reply. etcd may apply the request even after ctx
// is done.
func send[Request, Response any](
	ctx context.Context, l *Link, conn connection,
	name string, r *Request, reply any, serve handler[Request, Response],
) error {
	if l.crashed() {
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}

	e := &exchange[Request, Response]{
		link:      l,
		conn:      conn,
		request:   r,
		serve:     serve,
		fate:      l.fate(name),
		sent:      time.Now(),
		responded: make(chan outcome[Response], 1),
		clientCtx: ctx,
		memberCtx: memetcd.WithSender(incoming(context.Background(), ctx), ctx),
	}
	if d := l.duplicate(name, r); d != nil {
		e.fate.refused = true // etcd gets only the duplicate
		go e.deliverDuplicate(d)
	}
	go func() {
		result := e.deliverRequest()
		e.deliverResponse(result)
	}()

	select {
	case result := <-e.responded:
		if result.err == nil {
			*reply.(*Response) = *result.resp
		}
		return result.err
	case <-conn.open.Done():
		return errReset
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}
}

// An exchange is a request and its response on their way. Its fields don't change once its
// goroutines have started.
type exchange[Request, Response any] struct {
	link      *Link
	conn      connection
	request   *Request
	serve     handler[Request, Response]
	fate      fate
	sent      time.Time
	responded chan outcome[Response] // buffered, because the client may have given up
	clientCtx context.Context
	memberCtx context.Context // has the client's metadata, but is never canceled
}

// An outcome is the response to a request, or its error.
type outcome[Response any] struct {
	resp *Response
	err  error
}

// deliverRequest carries the request to the member, and returns the member's response.
func (e *exchange[Request, Response]) deliverRequest() outcome[Response] {
	l := e.link
	message := Message{Body: e.request, Of: e.request}
	arrived := l.arrive(e.memberCtx, e.sent.Add(e.fate.there), message)
	if e.fate.refused || !arrived {
		return outcome[Response]{err: errReset}
	}

	// etcd sheds proposals, and a login without a name fails before it becomes one.
	login, isLogin := any(e.request).(*pb.AuthenticateRequest)
	checksPassword := login.GetName() != ""
	sheddable := !isLogin || checksPassword
	if e.fate.busy && !l.net.paused(e.conn) && sheddable {
		return outcome[Response]{err: rpctypes.ErrGRPCRequestTooManyRequests}
	}
	if e.conn.Admit(e.memberCtx) != nil {
		return outcome[Response]{err: rpctypes.ErrGRPCNoLeader}
	}

	l.net.work(task{member: e.conn.Member, isLogin: checksPassword})
	resp, err := e.serve(e.conn.Member, e.memberCtx, e.request)
	return outcome[Response]{resp: resp, err: err}
}

// deliverResponse carries the result to the client, or reports that the connection broke.
func (e *exchange[Request, Response]) deliverResponse(result outcome[Response]) {
	reset := outcome[Response]{err: errReset}
	if e.fate.lost {
		time.Sleep(time.Until(e.fate.reset))
		e.responded <- reset
		return
	}
	if e.fate.broken {
		result = reset
	}

	l := e.link
	arrival := time.Now().Add(e.fate.back)
	message := Message{ToClient: true, Body: result.resp, Of: e.request, Unread: e.clientCtx.Done()}
	arrived := l.arrive(l.life, arrival, message)
	switch {
	case arrived:
		e.responded <- result
	case !l.crashed(): // a crashed client doesn't even notice a broken connection
		e.responded <- reset
	}
}

// deliverDuplicate makes the member apply the request once d is due, and drops the response.
func (e *exchange[Request, Response]) deliverDuplicate(d *duplicate) {
	what := d.await()
	e.link.net.Duplicate(e.link.client, what)
	e.serve(e.conn.Member, e.memberCtx, e.request)
}

// txn is the [handler] for transactions. It reports those that etcd applies to Network.Written.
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
		return ""
	case r.Success[0].GetRequestTxn() != nil:
		return subject(r.Success[0].GetRequestTxn())
	default:
		key = r.Success[0].GetRequestRange().GetKey()
	}

	name, _, _ := strings.Cut(string(key), "/")
	return name
}
