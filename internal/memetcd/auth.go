package memetcd

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"
)

// root is the name of both the user that must exist before authentication can be enabled and the
// role that has every permission.
const root = "root"

// users is a cluster's authentication and RBAC state.
type users struct {
	enabled     bool // authentication is enabled
	passwords   map[string]string
	roles       map[string][]string     // by user
	permissions map[string][]permission // by role

	// Auth tokens are numbered in the order they are issued, and are lost when the cluster
	// restarts.
	authTokens map[string]string // maps each valid auth token to its user
	issued     int               // the number of the latest auth token
	ahead      int               // the value of issued at the last restore; 0 if there was none
	backup     int               // the value of issued in the restored snapshot
}

type permission struct {
	span        span
	read, write bool
}

func newUsers() *users {
	return &users{passwords: map[string]string{}, roles: map[string][]string{}, permissions: map[string][]permission{}, authTokens: map[string]string{}}
}

// clone returns a copy of u without the auth tokens.
func (u *users) clone() *users {
	c := newUsers()
	c.enabled, c.passwords, c.issued = u.enabled, maps.Clone(u.passwords), u.issued
	for user, roles := range u.roles {
		c.roles[user] = slices.Clone(roles)
	}
	for role, permissions := range u.permissions {
		c.permissions[role] = slices.Clone(permissions)
	}
	return c
}

// restoreOver prepares u, which comes from a snapshot, to take the place of replaced, and returns
// u. Auth tokens issued since the snapshot are then ahead of the restored cluster.
func (u *users) restoreOver(replaced *users) *users {
	u.backup, u.ahead, u.issued = u.issued, replaced.issued, replaced.issued
	return u
}

// isAhead reports whether an auth token was issued between the snapshot and its restore. etcd
// doesn't reject such a token. Instead, it waits until it reaches the Raft index in the token,
// which may take days.
func (u *users) isAhead(token string) bool {
	number, err := strconv.Atoi(token[strings.LastIndex(token, ".")+1:])
	return err == nil && u.backup < number && number <= u.ahead
}

type senderKey struct{}

// WithSender returns a request context that also carries the sender's context. The member may still
// apply the request after the sender has given up, but it stops waiting for the Raft index in an
// auth token.
func WithSender(ctx, sender context.Context) context.Context {
	return context.WithValue(ctx, senderKey{}, sender)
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

// Password returns a user's current password.
func (c *Cluster) Password(user string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.users.passwords[user]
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
// c.mu must be held. For an auth token that is ahead of the cluster, sender releases c.mu, blocks
// until the sender gives up, and then returns an error.
func (c *Cluster) sender(ctx context.Context, required bool) (sender, error) {
	s := sender{users: c.users, exempt: !c.users.enabled}
	if s.exempt {
		return s, nil
	}

	s.name, _ = ctx.Value(commonNameKey{}).(string)
	if authTokens := metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC); len(authTokens) > 0 {
		s.name = c.users.authTokens[authTokens[0]]
		if s.name == "" && c.users.isAhead(authTokens[0]) {
			if sender, ok := ctx.Value(senderKey{}).(context.Context); ok {
				ctx = sender
			}
			c.mu.Unlock()
			<-ctx.Done()
			c.mu.Lock()
		}
		if s.name == "" {
			return s, rpctypes.ErrGRPCInvalidAuthToken
		}
	}
	if required && s.name == "" {
		return s, rpctypes.ErrGRPCUserEmpty
	}
	return s, nil
}

// writer is like sender, but for a request that goes through the Raft log.
func (c *Cluster) writer(ctx context.Context, required bool) (sender, error) {
	s, err := c.sender(ctx, required)
	s.exempt = s.exempt || len(c.full) > 0 && c.rules.alarmSkipsPermissions
	return s, err
}

func (s sender) mayDoAll() bool { return s.exempt || slices.Contains(s.users.roles[s.name], root) }

// mayManage returns an error unless the sender may change users and roles.
func (s sender) mayManage() error {
	switch {
	case s.mayDoAll():
		return nil
	case s.name == "":
		return rpctypes.ErrGRPCUserEmpty
	}
	return rpctypes.ErrGRPCPermissionDenied
}

func (s sender) mayRead(key, end []byte) error {
	return s.may(span{key, end}, func(r permission) bool { return r.read })
}

func (s sender) mayWrite(key, end []byte) error {
	return s.may(span{key, end}, func(r permission) bool { return r.write })
}

func (s sender) mayReadAll(l *lease) error { return s.mayAll(l, s.mayRead) }

func (s sender) mayWriteAll(l *lease) error { return s.mayAll(l, s.mayWrite) }

// mayAll applies a permission check to every key attached to a lease. The order doesn't matter,
// because every denied key produces the same error.
func (s sender) mayAll(l *lease, may func(key, end []byte) error) error {
	if s.mayDoAll() {
		return nil
	}
	for key := range l.keys {
		if err := may([]byte(key), nil); err != nil {
			return err
		}
	}
	return nil
}

// may returns an error unless the sender's permissions of one kind, taken together, cover a span.
func (s sender) may(wanted span, kind func(permission) bool) error {
	switch {
	case s.mayDoAll():
		return nil
	case s.name == "":
		return rpctypes.ErrGRPCUserEmpty
	}
	var spans []span
	for _, role := range s.users.roles[s.name] {
		for _, r := range s.users.permissions[role] {
			if kind(r) {
				spans = append(spans, r.span)
			}
		}
	}
	if !covered(wanted, spans) {
		return rpctypes.ErrGRPCPermissionDenied
	}
	return nil
}

// covered reports whether every key in wanted is in one of the spans in by.
func covered(wanted span, by []span) bool {
	from := wanted.key
	for {
		i := slices.IndexFunc(by, func(s span) bool { return s.has(from) })
		switch {
		case i < 0:
			return false
		case wanted.isKey() || by[i].isOpen():
			return true
		case by[i].isKey():
			from = append(bytes.Clone(from), 0) // the next key
		default:
			from = by[i].end
		}
		if !wanted.isOpen() && bytes.Compare(from, wanted.end) >= 0 {
			return true
		}
	}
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

// manage applies a request that changes users or roles.
func (m *Member) manage(ctx context.Context, change func(*users) error) (*pb.ResponseHeader, error) {
	c := m.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := m.awaitLeader(ctx); err != nil {
		return nil, err
	}
	by, err := c.writer(ctx, false)
	if err != nil {
		return nil, err
	}
	if err := by.mayManage(); err != nil {
		return nil, err
	}
	if err := change(c.users); err != nil {
		return nil, err
	}
	return m.header(), m.awaitApplied(ctx)
}

func (m *Member) AuthEnable(ctx context.Context, _ *pb.AuthEnableRequest) (*pb.AuthEnableResponse, error) {
	h, err := m.manage(ctx, func(u *users) error {
		if _, exists := u.passwords[root]; !exists {
			return rpctypes.ErrGRPCRootUserNotExist
		}
		if !slices.Contains(u.roles[root], root) {
			return rpctypes.ErrGRPCRootRoleNotExist
		}
		u.enabled = true
		return nil
	})
	return &pb.AuthEnableResponse{Header: h}, err
}

func (m *Member) AuthDisable(ctx context.Context, _ *pb.AuthDisableRequest) (*pb.AuthDisableResponse, error) {
	h, err := m.manage(ctx, func(u *users) error {
		u.enabled = false
		clear(u.authTokens)
		return nil
	})
	return &pb.AuthDisableResponse{Header: h}, err
}

func (m *Member) UserAdd(ctx context.Context, r *pb.AuthUserAddRequest) (*pb.AuthUserAddResponse, error) {
	h, err := m.manage(ctx, func(u *users) error {
		if r.Name == "" {
			return rpctypes.ErrGRPCUserEmpty
		}
		if _, exists := u.passwords[r.Name]; exists {
			return rpctypes.ErrGRPCUserAlreadyExist
		}
		u.passwords[r.Name] = r.Password
		return nil
	})
	return &pb.AuthUserAddResponse{Header: h}, err
}

// UserChangePassword changes a user's password and invalidates the user's auth tokens.
func (m *Member) UserChangePassword(ctx context.Context, r *pb.AuthUserChangePasswordRequest) (*pb.AuthUserChangePasswordResponse, error) {
	h, err := m.manage(ctx, func(u *users) error {
		if _, exists := u.passwords[r.Name]; !exists {
			return rpctypes.ErrGRPCUserNotFound
		}
		u.passwords[r.Name] = r.Password
		maps.DeleteFunc(u.authTokens, func(_, user string) bool { return user == r.Name })
		return nil
	})
	return &pb.AuthUserChangePasswordResponse{Header: h}, err
}

func (m *Member) UserList(ctx context.Context, _ *pb.AuthUserListRequest) (*pb.AuthUserListResponse, error) {
	var names []string
	h, err := m.manage(ctx, func(u *users) error {
		names = sorted(u.passwords)
		return nil
	})
	return &pb.AuthUserListResponse{Header: h, Users: names}, err
}

// UserDelete deletes a user and invalidates the user's auth tokens.
func (m *Member) UserDelete(ctx context.Context, r *pb.AuthUserDeleteRequest) (*pb.AuthUserDeleteResponse, error) {
	h, err := m.manage(ctx, func(u *users) error {
		if u.enabled && r.Name == root {
			return rpctypes.ErrGRPCInvalidAuthMgmt
		}
		if _, exists := u.passwords[r.Name]; !exists {
			return rpctypes.ErrGRPCUserNotFound
		}
		delete(u.passwords, r.Name)
		delete(u.roles, r.Name)
		maps.DeleteFunc(u.authTokens, func(_, user string) bool { return user == r.Name })
		return nil
	})
	return &pb.AuthUserDeleteResponse{Header: h}, err
}

func (m *Member) UserGrantRole(ctx context.Context, r *pb.AuthUserGrantRoleRequest) (*pb.AuthUserGrantRoleResponse, error) {
	h, err := m.manage(ctx, func(u *users) error {
		if _, exists := u.passwords[r.User]; !exists {
			return rpctypes.ErrGRPCUserNotFound
		}
		if _, exists := u.permissions[r.Role]; !exists && r.Role != root {
			return rpctypes.ErrGRPCRoleNotFound
		}
		if !slices.Contains(u.roles[r.User], r.Role) {
			u.roles[r.User] = append(u.roles[r.User], r.Role)
		}
		return nil
	})
	return &pb.AuthUserGrantRoleResponse{Header: h}, err
}

func (m *Member) RoleAdd(ctx context.Context, r *pb.AuthRoleAddRequest) (*pb.AuthRoleAddResponse, error) {
	h, err := m.manage(ctx, func(u *users) error {
		if r.Name == "" {
			return rpctypes.ErrGRPCRoleEmpty
		}
		if _, exists := u.permissions[r.Name]; exists {
			return rpctypes.ErrGRPCRoleAlreadyExist
		}
		u.permissions[r.Name] = nil
		return nil
	})
	return &pb.AuthRoleAddResponse{Header: h}, err
}

func (m *Member) RoleGrantPermission(ctx context.Context, r *pb.AuthRoleGrantPermissionRequest) (*pb.AuthRoleGrantPermissionResponse, error) {
	h, err := m.manage(ctx, func(u *users) error {
		if _, exists := u.permissions[r.Name]; !exists {
			return rpctypes.ErrGRPCRoleNotFound
		}
		if r.Perm == nil {
			return rpctypes.ErrGRPCPermissionNotGiven
		}
		// The permission types are READ (0), WRITE (1) and READWRITE (2). The names of etcd's
		// constants vary by version.
		granted := permission{span: span{r.Perm.Key, r.Perm.RangeEnd}, read: r.Perm.PermType != 1, write: r.Perm.PermType != 0}
		u.permissions[r.Name] = append(without(u.permissions[r.Name], granted.span), granted)
		return nil
	})
	return &pb.AuthRoleGrantPermissionResponse{Header: h}, err
}

func (m *Member) RoleRevokePermission(ctx context.Context, r *pb.AuthRoleRevokePermissionRequest) (*pb.AuthRoleRevokePermissionResponse, error) {
	h, err := m.manage(ctx, func(u *users) error {
		permissions, exists := u.permissions[r.Role]
		if !exists {
			return rpctypes.ErrGRPCRoleNotFound
		}
		left := without(permissions, span{r.Key, r.RangeEnd})
		if len(left) == len(permissions) {
			return rpctypes.ErrGRPCPermissionNotGranted
		}
		u.permissions[r.Role] = left
		return nil
	})
	return &pb.AuthRoleRevokePermissionResponse{Header: h}, err
}

func without(permissions []permission, s span) []permission {
	return slices.DeleteFunc(slices.Clone(permissions), func(r permission) bool { return bytes.Equal(r.span.key, s.key) && bytes.Equal(r.span.end, s.end) })
}
