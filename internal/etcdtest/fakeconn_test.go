package etcdtest

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker/internal/etcd/member"
)

// Each route leads to the fakes of its own member, and a service without a fake is unimplemented.
func TestFakeConn_Routes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := FakeConn(t, false /* logsIn */, func(id uint64) member.Connection {
			return member.Connection{KV: ProbedKV{Member: id}}
		})

		var members []uint64
		for _, route := range conn.Routes() {
			resp, err := route.KV.Range(t.Context(), &pb.RangeRequest{})
			require.NoError(t, err)
			members = append(members, resp.Header.MemberId)

			_, err = route.Lease.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{})
			require.Equal(t, codes.Unimplemented, status.Code(err))
		}
		require.Equal(t, []uint64{1, 2, 3}, members)
	})
}

// A Conn with a password logs in through the fake, which counts failed attempts too.
func TestFakeConn_Login(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		auth := &FakeAuth{Login: func(_ context.Context, attempt int64) error {
			if attempt == 1 {
				return status.Error(codes.Unavailable, "not yet")
			}
			return nil
		}}
		conn := FakeConn(t, true /* logsIn */, func(id uint64) member.Connection {
			return member.Connection{KV: ProbedKV{Member: id}, Auth: auth}
		})

		_, err := conn.Start(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 2, auth.Logins.Load())
	})
}
