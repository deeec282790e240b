package creds

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
)

// A login that got no answer with the new password is repeated with that password. If it started
// with the old one again, its second request might reach the same bad member every time.
func TestRotation_RepeatsAnUnansweredPassword(t *testing.T) {
	r := &rotation{
		get:     func(context.Context) (string, string, error) { return "user", "new", nil },
		timeout: time.Minute,
		initial: login{user: "user", password: "old"},
	}

	// logIn responds to the requests of one login in order, and returns their passwords.
	logIn := func(responses ...error) (sent []string) {
		invoke := func(_ context.Context, _ string, req, _ any, _ *grpc.ClientConn, _ ...grpc.CallOption) error {
			turn := min(len(sent), len(responses)-1) // the last response repeats
			sent = append(sent, req.(*pb.AuthenticateRequest).Password)
			return responses[turn]
		}
		req := &pb.AuthenticateRequest{Name: "user", Password: "old"}
		r.intercept(t.Context(), "" /* method */, req, nil /* reply */, nil /* cc */, invoke)
		return sent
	}

	require.Equal(t, []string{"old", "new"}, logIn(rpctypes.ErrGRPCAuthFailed, rpctypes.ErrGRPCTimeout))
	require.Equal(t, []string{"new"}, logIn(rpctypes.ErrGRPCAuthFailed))
	require.Equal(t, []string{"old"}, logIn(nil), "a rejected password is not kept")
	require.Equal(t, []string{"old", "new"}, logIn(rpctypes.ErrGRPCAuthFailed, nil))
	require.Equal(t, []string{"new"}, logIn(nil))
}
