package fidelity

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// The users that send requests. nobody has no auth token, and guest has permissions on some keys.
const (
	nobody = "nobody"
	root   = "root"
	guest  = "guest"
)

// A server is a connection to one of the two etcd servers. It uses raw gRPC clients, because
// clientv3 would retry requests and convert errors.
type server struct {
	name        string
	kv          pb.KVClient
	lease       pb.LeaseClient
	watches     pb.WatchClient
	auth        pb.AuthClient
	maintenance pb.MaintenanceClient
	tokens      map[string]string // auth tokens, by user
}

func dial(t *testing.T, name, address string) *server {
	t.Helper()
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })

	return &server{
		name:        name,
		kv:          pb.NewKVClient(conn),
		lease:       pb.NewLeaseClient(conn),
		watches:     pb.NewWatchClient(conn),
		auth:        pb.NewAuthClient(conn),
		maintenance: pb.NewMaintenanceClient(conn),
		tokens:      map[string]string{},
	}
}

// authenticate gets new auth tokens for root and guest.
func (s *server) authenticate(t *testing.T, ctx context.Context) {
	t.Helper()
	for _, user := range []string{root, guest} {
		resp, err := s.auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: user})
		require.NoError(t, err)
		s.tokens[user] = resp.Token
	}
}

// as returns a context that carries the user's auth token, if there is one.
func (s *server) as(ctx context.Context, user string) context.Context {
	if token := s.tokens[user]; token != "" {
		return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
	}
	return ctx
}

// do sends a request and normalizes the response, removing what legitimately differs between
// servers: the cluster and member IDs, the Raft term, a lease's exact remaining TTL, and the order
// of lease listings.
func (s *server) do(ctx context.Context, user string, r proto.Message) (proto.Message, error) {
	resp, err := s.send(s.as(ctx, user), r)
	if err != nil {
		return nil, err
	}

	if h := headerOf(resp); h != nil {
		h.ClusterId = 0
		h.MemberId = 0
		h.RaftTerm = 0
	}

	switch resp := resp.(type) {
	case *pb.AlarmResponse:
		resp.Header = nil // etcd 3.4 omits it
	case *pb.LeaseTimeToLiveResponse:
		resp.TTL = min(resp.TTL, 1)
		slices.SortFunc(resp.Keys, bytes.Compare)
	case *pb.LeaseLeasesResponse:
		slices.SortFunc(resp.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
	}
	return resp, nil
}

func headerOf(resp proto.Message) *pb.ResponseHeader {
	return resp.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader()
}

// send calls the gRPC method that takes a request of r's type.
func (s *server) send(ctx context.Context, r proto.Message) (proto.Message, error) {
	switch r := r.(type) {
	case *pb.TxnRequest:
		return s.kv.Txn(ctx, r)
	case *pb.RangeRequest:
		return s.kv.Range(ctx, r)
	case *pb.PutRequest:
		return s.kv.Put(ctx, r)
	case *pb.DeleteRangeRequest:
		return s.kv.DeleteRange(ctx, r)
	case *pb.CompactionRequest:
		return s.kv.Compact(ctx, r)
	case *pb.LeaseGrantRequest:
		return s.lease.LeaseGrant(ctx, r)
	case *pb.LeaseRevokeRequest:
		return s.lease.LeaseRevoke(ctx, r)
	case *pb.LeaseTimeToLiveRequest:
		return s.lease.LeaseTimeToLive(ctx, r)
	case *pb.LeaseLeasesRequest:
		return s.lease.LeaseLeases(ctx, r)
	case *pb.LeaseKeepAliveRequest:
		return s.keepAlive(ctx, r)
	case *pb.AlarmRequest:
		return s.maintenance.Alarm(ctx, r)
	case *pb.AuthEnableRequest:
		return s.auth.AuthEnable(ctx, r)
	case *pb.AuthDisableRequest:
		return s.auth.AuthDisable(ctx, r)
	case *pb.AuthUserAddRequest:
		return s.auth.UserAdd(ctx, r)
	case *pb.AuthUserChangePasswordRequest:
		return s.auth.UserChangePassword(ctx, r)
	case *pb.AuthUserDeleteRequest:
		return s.auth.UserDelete(ctx, r)
	case *pb.AuthUserListRequest:
		return s.auth.UserList(ctx, r)
	case *pb.AuthUserGrantRoleRequest:
		return s.auth.UserGrantRole(ctx, r)
	case *pb.AuthRoleAddRequest:
		return s.auth.RoleAdd(ctx, r)
	case *pb.AuthRoleGrantPermissionRequest:
		return s.auth.RoleGrantPermission(ctx, r)
	case *pb.AuthRoleRevokePermissionRequest:
		return s.auth.RoleRevokePermission(ctx, r)
	default:
		panic(fmt.Sprintf("no method for %T", r))
	}
}

// keepAlive sends one keepalive on a new stream.
func (s *server) keepAlive(ctx context.Context, r *pb.LeaseKeepAliveRequest) (proto.Message, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	stream, err := s.lease.LeaseKeepAlive(ctx)
	if err != nil {
		return nil, err
	}
	if err := stream.Send(r); err != nil {
		return nil, err
	}
	return stream.Recv()
}

// text formats an error's gRPC code and message.
func text(err error) string {
	if err == nil {
		return ""
	}
	s := status.Convert(err)
	return fmt.Sprint(s.Code(), ": ", s.Message())
}
