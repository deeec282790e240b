package memetcd

import (
	"context"
	"fmt"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"
)

type senderKey struct{}

// WithSender returns a request context that also carries the sender's context. The member may still
// apply the request after the sender has given up, but it stops waiting for the Raft index in an
// auth token.
func WithSender(ctx, sender context.Context) context.Context {
	return context.WithValue(ctx, senderKey{}, sender)
}

// senderContext returns the context that is done when a request's sender gives up.
func senderContext(ctx context.Context) context.Context {
	if sender, ok := ctx.Value(senderKey{}).(context.Context); ok {
		return sender
	}
	return ctx
}

// WithToken returns a request context that carries an auth token from Authenticate. It is for
// requests that don't go through gRPC.
func WithToken(ctx context.Context, token string) context.Context {
	return metadata.NewIncomingContext(ctx, metadata.Pairs(rpctypes.TokenFieldNameGRPC, token))
}

type commonNameKey struct{}

// WithCertificate returns the context of a request whose client certificate has the given common
// name. Unless the request has an auth token, that name is its user.
func WithCertificate(ctx context.Context, commonName string) context.Context {
	return context.WithValue(ctx, commonNameKey{}, commonName)
}

// ExpireTokens invalidates all auth tokens, as etcd does with one that has been unused for five
// minutes.
func (c *Cluster) ExpireTokens() {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.users.authTokens)
}

// A sender is the user who sent a request.
type sender struct {
	users  *users
	name   string // empty if the request has neither an auth token nor a certificate
	exempt bool   // skip permission checks, because authentication is disabled or doesn't apply
}

// sender returns the user who sent a request. If required is true, a request without a user is an
// error.
//
// For an auth token that is ahead of the cluster, sender releases c.mu, blocks until the sender
// gives up, and then returns an error.
func (c *Cluster) sender(ctx context.Context, required bool) (sender, error) {
	s := sender{users: c.users, exempt: !c.users.enabled}
	if s.exempt {
		return s, nil
	}

	// An auth token takes precedence over a certificate.
	authTokens := metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC)
	if len(authTokens) > 0 {
		var err error
		s.name, err = c.userOf(ctx, authTokens[0])
		return s, err
	}

	s.name, _ = ctx.Value(commonNameKey{}).(string)
	if required && s.name == "" {
		return s, rpctypes.ErrGRPCUserEmpty
	}
	return s, nil
}

// userOf returns the user of a valid auth token. It may block as [Cluster.sender] describes.
func (c *Cluster) userOf(ctx context.Context, authToken string) (string, error) {
	if user := c.users.authTokens[authToken]; user != "" {
		return user, nil
	}

	if c.users.isAhead(authToken) {
		c.mu.Unlock()
		<-senderContext(ctx).Done()
		c.mu.Lock()
	}
	return "", rpctypes.ErrGRPCInvalidAuthToken
}

// writer is like sender, but for a request that goes through the Raft log.
func (c *Cluster) writer(ctx context.Context, required bool) (sender, error) {
	s, err := c.sender(ctx, required)
	if c.outOfSpace() && c.rules.alarmSkipsPermissions {
		s.exempt = true
	}
	return s, err
}

func (m *Member) Authenticate(ctx context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	c := m.cluster
	c.mu.Lock()
	defer c.mu.Unlock()

	if err := m.confirmRead(ctx); err != nil {
		return nil, err
	}

	password, exists := c.users.passwords[r.Name]
	switch {
	case !c.users.enabled:
		return nil, rpctypes.ErrGRPCAuthNotEnabled
	case !exists || password != r.Password:
		return nil, rpctypes.ErrGRPCAuthFailed
	}

	// The random part makes the auth token invalid in any other cluster. Unlike a memory address,
	// it is the same in every replay of a test.
	c.users.issued++
	token := fmt.Sprintf("%s@%016x.%d", r.Name, rand.Uint64(), c.users.issued)
	c.users.authTokens[token] = r.Name
	return &pb.AuthenticateResponse{Header: m.header(), Token: token}, m.awaitApplied(ctx)
}
