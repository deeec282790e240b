package simulation

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// The etcd user that the clients and the operator log in as.
const (
	userName      = "root"
	firstPassword = "secret"
)

func (o *operator) addUser() {
	o.request("adds the user", func(ctx context.Context, m *memetcd.Member) {
		m.UserAdd(ctx, &pb.AuthUserAddRequest{Name: userName, Password: firstPassword})
		m.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: userName, Role: "root"})
	})
}

// password returns the user's current password, as a secret store would. A restore can bring back
// an earlier password.
func (o *operator) password(context.Context) (string, error) {
	return o.cluster.Password(userName), nil
}

// logIn returns a context that carries an auth token for the operator's request.
func (o *operator) logIn(ctx context.Context, m *memetcd.Member) context.Context {
	password := o.cluster.Password(userName)
	resp, err := m.Authenticate(ctx, &pb.AuthenticateRequest{Name: userName, Password: password})
	if err != nil { // authentication is disabled, or the etcd leader is unresponsive
		return ctx
	}
	return memetcd.WithToken(ctx, resp.Token)
}

// enableAuth enables authentication. Until then, the clients have no auth token.
func (o *operator) enableAuth(*rand.Rand, time.Duration) {
	o.request("enables authentication", func(ctx context.Context, m *memetcd.Member) {
		m.AuthEnable(ctx, &pb.AuthEnableRequest{})
	})
}

// expireTokens invalidates all auth tokens, which forces the clients to log in again.
func (o *operator) expireTokens(*rand.Rand, time.Duration) { o.cluster.ExpireTokens() }

// changePassword changes the password, which invalidates all auth tokens. The clients fetch the new
// password at their next login.
func (o *operator) changePassword(r *rand.Rand, _ time.Duration) {
	o.mu.Lock()
	o.rotatedAt = time.Now()
	o.mu.Unlock()

	o.request("changes the password", func(ctx context.Context, m *memetcd.Member) {
		password := fmt.Sprint("secret ", r.Uint64())
		m.UserChangePassword(ctx, &pb.AuthUserChangePasswordRequest{Name: userName, Password: password})
	})
}
