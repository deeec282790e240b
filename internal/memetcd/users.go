package memetcd

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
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

// Password returns a user's current password.
func (c *Cluster) Password(user string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.users.passwords[user]
}

// manage applies a request that changes users or roles.
func (m *Member) manage(ctx context.Context, change func(*users) error) (*pb.ResponseHeader, error) {
	c := m.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := m.awaitLeader(ctx); err != nil {
		return nil, err
	}
	caller, err := c.writer(ctx, false)
	if err != nil {
		return nil, err
	}
	if err := caller.mayManage(); err != nil {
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
		names = sortedKeys(u.passwords)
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
