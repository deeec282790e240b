package etcdtest

import (
	"context"
	"regexp"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
)

// A Clock simulates a job replica whose clock is ahead of the real one by Ahead. The replica's
// client still reads the real clock, so Clock shifts the schedule and the stored timestamps on
// their way to and from that client. Other clients then see what a process with a skewed clock
// would do.
type Clock struct{ Ahead time.Duration }

// Schedule converts a schedule to the one that the replica's client must be given.
func (c Clock) Schedule(next func(time.Time) time.Time) func(time.Time) time.Time {
	return func(t time.Time) time.Time { return next(t.Add(c.Ahead)).Add(-c.Ahead) }
}

// Tick converts a tick that the client passed to the job back to the scheduled time.
func (c Clock) Tick(tick time.Time) time.Time { return tick.Add(c.Ahead) }

// Intercept is a [grpc.UnaryClientInterceptor] that shifts the timestamps in job keys.
func (c Clock) Intercept(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	txn, ok := req.(*pb.TxnRequest)
	if !ok || c.Ahead == 0 {
		return invoke(ctx, method, req, reply, cc, opts...)
	}

	err := invoke(ctx, method, c.request(txn), reply, cc, opts...)
	if err != nil {
		return err
	}

	resp := reply.(*pb.TxnResponse)
	resp.Responses = c.responses(resp.Responses)
	return nil
}

// request returns a shifted copy of t, because the client may resend the original.
func (c Clock) request(t *pb.TxnRequest) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: t.Compare,
		Success: c.operations(t.Success),
		Failure: c.operations(t.Failure),
	}
}

func (c Clock) operations(ops []*pb.RequestOp) []*pb.RequestOp {
	shifted := make([]*pb.RequestOp, len(ops))
	for i, op := range ops {
		shifted[i] = op
		if t := op.GetRequestTxn(); t != nil {
			shifted[i] = &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: c.request(t)}}
		}
		if p := op.GetRequestPut(); p != nil && isJobKey(p.Key) {
			put := &pb.PutRequest{Key: p.Key, Value: shift(p.Value, c.Ahead), Lease: p.Lease}
			shifted[i] = &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
		}
	}
	return shifted
}

func (c Clock) responses(ops []*pb.ResponseOp) []*pb.ResponseOp {
	shifted := make([]*pb.ResponseOp, len(ops))
	for i, op := range ops {
		shifted[i] = op
		if t := op.GetResponseTxn(); t != nil {
			txn := &pb.TxnResponse{Header: t.Header, Succeeded: t.Succeeded, Responses: c.responses(t.Responses)}
			shifted[i] = &pb.ResponseOp{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: txn}}
		}
		if r := op.GetResponseRange(); r != nil && len(r.Kvs) == 1 && isJobKey(r.Kvs[0].Key) {
			shifted[i] = &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: c.jobRead(r)}}
		}
	}
	return shifted
}

// jobRead returns a shifted copy of a response that contains one job key.
func (c Clock) jobRead(r *pb.RangeResponse) *pb.RangeResponse {
	kv := r.Kvs[0]
	shifted := &mvccpb.KeyValue{
		Key:            kv.Key,
		Value:          shift(kv.Value, -c.Ahead),
		Lease:          kv.Lease,
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
	}
	return &pb.RangeResponse{
		Header: r.Header,
		Kvs:    []*mvccpb.KeyValue{shifted},
		More:   r.More,
		Count:  r.Count,
	}
}

func isJobKey(key []byte) bool { return strings.Contains(string(key), "/.once") }

var timestamp = regexp.MustCompile(`\d{4}-\d\d-\d\dT[\d:.]+Z`)

// shift adds d to every timestamp in value.
func shift(value []byte, d time.Duration) []byte {
	return timestamp.ReplaceAllFunc(value, func(text []byte) []byte {
		t, err := time.Parse(time.RFC3339Nano, string(text))
		if err != nil {
			return text
		}
		return []byte(t.Add(d).UTC().Format(time.RFC3339Nano))
	})
}
