package login

import (
	"context"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/member"
)

// An AuthToken is the outcome of a login. A nil AuthToken stands for a client that doesn't log in.
type AuthToken struct {
	discarded  chan struct{}   // closed when the Session stops using the auth token
	done       chan struct{}   // closed once the fields below are set
	option     grpc.CallOption // attaches the auth token; nil if authentication was disabled
	issuer     *member.Route   // where the login was sent; nil for Config.AuthToken
	err        error           // why the login failed
	receivedAt time.Time       // zero for Config.AuthToken
}

func newAuthToken() *AuthToken {
	return &AuthToken{discarded: make(chan struct{}), done: make(chan struct{})}
}

// Attach returns the options of a call, followed by one that attaches the auth token.
func (t *AuthToken) Attach(opts ...grpc.CallOption) []grpc.CallOption {
	if t == nil || t.option == nil {
		return opts
	}
	return append(slices.Clip(opts), t.option)
}

// A bearer passes an auth token as gRPC credentials. Unlike metadata, those are hidden from
// interceptors, and take precedence over any metadata in the caller's context.
type bearer struct {
	// metadata is a function so that an interceptor that logs its call options can't print it.
	metadata func() map[string]string
}

func bearerOf(authToken string) grpc.CallOption {
	md := map[string]string{rpctypes.TokenFieldNameGRPC: authToken}
	return grpc.PerRPCCredentials(bearer{
		metadata: func() map[string]string { return md },
	})
}

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return b.metadata(), nil
}

func (bearer) RequireTransportSecurity() bool { return false }
