package lease

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// "Lease exists" is a success only if the call itself may have granted the lease.
func TestGrant_Outcomes(t *testing.T) {
	for what, test := range map[string]struct {
		responses []error // nil grants the lease
		err       error
		hasID     bool
	}{
		"the ID is in use":       {[]error{rpctypes.ErrGRPCLeaseExist, nil}, nil, true},
		"a response is lost":     {[]error{rpctypes.ErrGRPCTimeout, rpctypes.ErrGRPCLeaseExist}, nil, true},
		"rejected":               {[]error{rpctypes.ErrGRPCPermissionDenied}, rpctypes.ErrPermissionDenied, false},
		"rejected after a retry": {[]error{rpctypes.ErrGRPCTimeout, rpctypes.ErrGRPCPermissionDenied}, rpctypes.ErrPermissionDenied, true},
	} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				etcd := &fakeLeases{grant: func(_ context.Context, attempt int64) (*pb.LeaseGrantResponse, error) {
					return granted(60), test.responses[attempt-1]
				}}
				conn := newConn(t, etcd)

				const tag = 0xabcdee
				id, err := Grant(etcdtest.Within(time.Second), conn, time.Minute, tag)
				require.ErrorIs(t, err, test.err)
				require.EqualValues(t, len(test.responses), etcd.grants.Load())
				require.Equal(t, test.hasID, id&tagMask == tag)
			})
		})
	}
}

// A client's first request is overdue only late, so a member that knows it is partitioned must be
// made to reject it.
func TestGrant_PartitionedMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t, &fakeLeases{grant: func(ctx context.Context, attempt int64) (*pb.LeaseGrantResponse, error) {
			if attempt > 2 {
				return granted(60), nil
			}
			if md, _ := metadata.FromOutgoingContext(ctx); len(md.Get(rpctypes.MetadataRequireLeaderKey)) > 0 {
				return nil, rpctypes.ErrGRPCNoLeader
			}
			return nil, etcdtest.Hang(ctx)
		}})

		began := time.Now()
		_, err := Grant(etcdtest.Within(5*time.Second), conn, time.Minute, 0)
		require.NoError(t, err)
		require.Less(t, time.Since(began), 100*ms)
	})
}

// A deposed etcd leader acknowledges keepalives that the cluster never sees.
func TestRenew_IgnoresDeposedLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		etcd := &fakeLeases{renew: func(_ context.Context, stream int64) (*pb.LeaseKeepAliveResponse, error) {
			if stream == 1 {
				return renewed(60, 1), nil
			}
			return renewed(0, 2), nil
		}}
		conn := newConn(t, etcd)
		require.NoError(t, conn.Observe(&pb.ResponseHeader{RaftTerm: 2}))

		_, err := Renew(etcdtest.Within(time.Second), conn, 2)
		require.ErrorIs(t, err, rpctypes.ErrLeaseNotFound)
		require.EqualValues(t, 2, etcd.closed.Load(), "etcd 3.5 counts a canceled stream as a failure")
	})
}

// The followers respond to probes, but their keepalives never reach the etcd leader.
func TestRenew_GetsPastFollowersThatCannotForward(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		etcd := &fakeLeases{renew: func(ctx context.Context, _ int64) (*pb.LeaseKeepAliveResponse, error) {
			if ctx.Value(memberID{}) != uint64(3) {
				return nil, etcdtest.Hang(ctx)
			}
			return renewed(60, 1), nil
		}}
		conn := newConn(t, etcd)
		etcdtest.PreferFirstMember(conn)
		etcdtest.TeachLatency(conn, ms, ms)

		start := time.Now()
		trusted, err := Renew(etcdtest.Within(5*time.Second), conn, 2)
		require.NoError(t, err)
		require.Equal(t, 54*time.Second, trusted)
		require.Less(t, time.Since(start), time.Second)
		require.EqualValues(t, 3, etcd.streams.Load(), "each member should get one keepalive")
	})
}

// "Lease not found" proves that the lease was already gone only if no earlier attempt may have
// revoked it.
func TestRevoke_Outcomes(t *testing.T) {
	for what, test := range map[string]struct {
		responses []error // nil revokes the lease
		existed   bool
	}{
		"revoked":            {[]error{nil}, true},
		"already gone":       {[]error{rpctypes.ErrGRPCLeaseNotFound}, false},
		"a response is lost": {[]error{rpctypes.ErrGRPCTimeout, rpctypes.ErrGRPCLeaseNotFound}, true},
		"gone after a retry": {[]error{rpctypes.ErrGRPCNoLeader, rpctypes.ErrGRPCLeaseNotFound}, false},
	} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				etcd := &fakeLeases{}
				etcd.revoke = func(context.Context) error { return test.responses[etcd.revokes.Load()-1] }
				conn := newConn(t, etcd)

				existed, err := Revoke(etcdtest.Within(time.Second), conn, 2)
				require.NoError(t, err)
				require.Equal(t, test.existed, existed)
			})
		})
	}
}
