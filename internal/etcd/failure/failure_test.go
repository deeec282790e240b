package failure

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestLastAttempt(t *testing.T) {
	refused := status.Errorf(codes.Unavailable, "connection error: desc = %q",
		"transport: Error while dialing: dial tcp 127.0.0.1:1: connect: connection refused")
	unknown := status.Errorf(codes.Unavailable, "last connection error: connection error: desc = %q",
		`transport: authentication handshake failed: x509: not valid for "etcd"`)
	noLeader := status.Error(codes.Unavailable, "etcdserver: no leader")
	nested := fmt.Errorf("wait: %w", WithLastAttempt(context.Canceled, errors.New("the first")))

	for want, err := range map[string]error{
		"dial tcp 127.0.0.1:1: connect: connection refused": WithLastAttempt(ErrNoAnswer, refused),
		`x509: not valid for "etcd"`:                        WithLastAttempt(ErrNoAnswer, unknown),
		"etcdserver: no leader":                             WithLastAttempt(ErrNoAnswer, noLeader),
		"the first":                                         fmt.Errorf("lock: %w", WithLastAttempt(ErrNoAnswer, nested)),
	} {
		require.EqualError(t, LastAttempt(err), want)
		require.ErrorContains(t, err, want)
	}

	require.NoError(t, LastAttempt(refused))
	require.NoError(t, LastAttempt(nil))
}

func TestClassify_KnowsTheErrorsOfEtcd(t *testing.T) {
	for want, errs := range map[Class][]error{
		{NotApplied: true, Transient: false}: {
			rpctypes.ErrPermissionDenied,
			rpctypes.ErrAuthFailed,
			rpctypes.ErrInvalidAuthToken,
			rpctypes.ErrUserEmpty,
			rpctypes.ErrAuthOldRevision,
			rpctypes.ErrLeaseNotFound,
			rpctypes.ErrLeaseExist,
			rpctypes.ErrLeaseTTLTooLarge,
			rpctypes.ErrTooManyOps,
			rpctypes.ErrRequestTooLarge,
			rpctypes.ErrDuplicateKey,
			rpctypes.ErrCompacted,
			status.Error(codes.Unimplemented, "unknown service"),
			Error(status.Error(codes.ResourceExhausted, "grpc: received message larger than max (3145812 vs. 2097152)")),
		},
		{NotApplied: true, Transient: true}: {
			rpctypes.ErrNoLeader,
			rpctypes.ErrTooManyRequests,
			status.Error(codes.Unknown, "etcdserver: too many requests"),
			// The status code of a learner's error varies with the etcd version.
			status.Error(codes.FailedPrecondition, "etcdserver: rpc not supported for learner"),
			status.Error(codes.Unavailable, "etcdserver: rpc not supported for learner"),
			errors.New("etcdserver: no leader"),
			rpctypes.ErrNotCapable,
		},
		{NotApplied: false, Transient: false}: {
			rpctypes.ErrNoSpace,
			rpctypes.ErrGRPCCorrupt,
			ErrConnClosed,
			WithLastAttempt(ErrNoAnswer, ErrConnClosed),
			status.Error(codes.ResourceExhausted, "out of memory"),
		},
		{NotApplied: false, Transient: true}: {
			rpctypes.ErrTimeout,
			rpctypes.ErrTimeoutDueToLeaderFail,
			rpctypes.ErrTimeoutDueToConnectionLost,
			rpctypes.ErrTimeoutWaitAppliedIndex,
			rpctypes.ErrLeaderChanged,
			rpctypes.ErrStopped,
			rpctypes.ErrUnhealthy,
			status.Error(codes.Unavailable, "error reading from server: EOF"),
			status.Error(codes.Internal, "stream terminated"),
			status.Error(codes.Canceled, "grpc: the client connection is closing"),
			status.Error(codes.DeadlineExceeded, "by the server"),
			context.DeadlineExceeded,
			context.Canceled,
			errors.New("etcdserver: raft proposal dropped"),
			ErrStaleLeader,
			Pending(rpctypes.ErrTooManyRequests),
			ErrTooLate,
			WithLastAttempt(ErrNoAnswer, rpctypes.ErrInvalidAuthToken),
		},
	} {
		for _, err := range errs {
			require.Equal(t, want, Classify(err), "%v", err)
			require.Equal(t, want, Classify(fmt.Errorf("wrapped: %w", err)), "wrapped %v", err)
		}
	}
}

func TestError_Wrapped(t *testing.T) {
	wrapped := fmt.Errorf("interceptor: %w", rpctypes.ErrGRPCLeaseNotFound)

	err := Error(wrapped)
	require.ErrorIs(t, err, rpctypes.ErrLeaseNotFound)
	require.ErrorIs(t, err, wrapped)
	require.EqualError(t, err, wrapped.Error())
}
