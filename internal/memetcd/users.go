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

// users is a cluster's authentication and RBAC state. Its fields are guarded by Cluster.mu.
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

// The types of permission other than READWRITE. The names of etcd's own constants vary by version.
const (
	permReadOnly  = 0
	permWriteOnly = 1
)

type permission struct {
	span        span
	read, write bool
}

func newUsers() *users {
	return &users{
		passwords:   map[string]string{},
		roles:       map[string][]string{},
		permissions: map[string][]permission{},
		authTokens:  map[string]string{},
	}
}

// clone returns a copy of u without the auth tokens.
func (u *users) clone() *users {
	c := newUsers()
	c.enabled = u.enabled
	c.passwords = maps.Clone(u.passwords)
	c.issued = u.issued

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
	u.backup = u.issued
	u.ahead = replaced.issued
	u.issued = replaced.issued
	return u
}

// isAhead reports whether an auth token was issued between the snapshot and its restore. etcd
// doesn't reject such a token. Instead, it waits until it reaches the Raft index in the token,
// which may take days.
func (u *users) isAhead(token string) bool {
	_, suffix, _ := strings.CutLast(token, ".")
	number, err := strconv.Atoi(suffix)
	return err == nil && u.backup < number && number <= u.ahead
}

// logOut invalidates a user's auth tokens.
func (u *users) logOut(name string) {
	maps.DeleteFunc(u.authTokens, func(_, user string) bool { return user == name })
}

// Password returns a user's current password.
func (c *Cluster) Password(user string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.users.passwords[user]
}

// manage applies a request that changes users or roles. It acquires Cluster.mu.
func (m *Member) manage(ctx context.Context, change func(*users) error) (*pb.ResponseHeader, error) {
	c := m.cluster
	c.mu.Lock()
	defer c.mu.Unlock()

	if err := m.awaitLeader(ctx); err != nil {
		return nil, err
	}

	caller, err := c.writer(ctx, false /* required */)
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
	header, err := m.manage(ctx, func(u *users) error {
		if _, exists := u.passwords[root]; !exists {
			return rpctypes.ErrGRPCRootUserNotExist
		}
		if !slices.Contains(u.roles[root], root) {
			return rpctypes.ErrGRPCRootRoleNotExist
		}

		u.enabled = true
		return nil
	})
	return &pb.AuthEnableResponse{Header: header}, err
}

func (m *Member) AuthDisable(ctx context.Context, _ *pb.AuthDisableRequest) (*pb.AuthDisableResponse, error) {
	header, err := m.manage(ctx, func(u *users) error {
		u.enabled = false
		clear(u.authTokens)
		return nil
	})
	return &pb.AuthDisableResponse{Header: header}, err
}

func (m *Member) UserAdd(ctx context.Context, r *pb.AuthUserAddRequest) (*pb.AuthUserAddResponse, error) {
	header, err := m.manage(ctx, func(u *users) error {
		if r.Name == "" {
			return rpctypes.ErrGRPCUserEmpty
		}
		if _, exists := u.passwords[r.Name]; exists {
			return rpctypes.ErrGRPCUserAlreadyExist
		}

		u.passwords[r.Name] = r.Password
		return nil
	})
	return &pb.AuthUserAddResponse{Header: header}, err
}

// UserChangePassword changes a user's password and invalidates the user's auth tokens.
func (m *Member) UserChangePassword(ctx context.Context, r *pb.AuthUserChangePasswordRequest) (*pb.AuthUserChangePasswordResponse, error) {
	header, err := m.manage(ctx, func(u *users) error {
		if _, exists := u.passwords[r.Name]; !exists {
			return rpctypes.ErrGRPCUserNotFound
		}

		u.passwords[r.Name] = r.Password
		u.logOut(r.Name)
		return nil
	})
	return &pb.AuthUserChangePasswordResponse{Header: header}, err
}

func (m *Member) UserList(ctx context.Context, _ *pb.AuthUserListRequest) (*pb.AuthUserListResponse, error) {
	var names []string
	header, err := m.manage(ctx, func(u *users) error {
		names = sortedKeys(u.passwords)
		return nil
	})
	return &pb.AuthUserListResponse{Header: header, Users: names}, err
}

// UserDelete deletes a user and invalidates the user's auth tokens.
func (m *Member) UserDelete(ctx context.Context, r *pb.AuthUserDeleteRequest) (*pb.AuthUserDeleteResponse, error) {
	header, err := m.manage(ctx, func(u *users) error {
		if u.enabled && r.Name == root {
			return rpctypes.ErrGRPCInvalidAuthMgmt
		}
		if _, exists := u.passwords[r.Name]; !exists {
			return rpctypes.ErrGRPCUserNotFound
		}

		delete(u.passwords, r.Name)
		delete(u.roles, r.Name)
		u.logOut(r.Name)
		return nil
	})
	return &pb.AuthUserDeleteResponse{Header: header}, err
}

func (m *Member) UserGrantRole(ctx context.Context, r *pb.AuthUserGrantRoleRequest) (*pb.AuthUserGrantRoleResponse, error) {
	header, err := m.manage(ctx, func(u *users) error {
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
	return &pb.AuthUserGrantRoleResponse{Header: header}, err
}

func (m *Member) RoleAdd(ctx context.Context, r *pb.AuthRoleAddRequest) (*pb.AuthRoleAddResponse, error) {
	header, err := m.manage(ctx, func(u *users) error {
		if r.Name == "" {
			return rpctypes.ErrGRPCRoleEmpty
		}
		if _, exists := u.permissions[r.Name]; exists {
			return rpctypes.ErrGRPCRoleAlreadyExist
		}

		u.permissions[r.Name] = nil
		return nil
	})
	return &pb.AuthRoleAddResponse{Header: header}, err
}

func (m *Member) RoleGrantPermission(ctx context.Context, r *pb.AuthRoleGrantPermissionRequest) (*pb.AuthRoleGrantPermissionResponse, error) {
	header, err := m.manage(ctx, func(u *users) error {
		if _, exists := u.permissions[r.Name]; !exists {
			return rpctypes.ErrGRPCRoleNotFound
		}
		if r.Perm == nil {
			return rpctypes.ErrGRPCPermissionNotGiven
		}

		granted := permission{
			span:  span{r.Perm.Key, r.Perm.RangeEnd},
			read:  r.Perm.PermType != permWriteOnly,
			write: r.Perm.PermType != permReadOnly,
		}
		others := without(u.permissions[r.Name], granted.span)
		u.permissions[r.Name] = append(others, granted)
		return nil
	})
	return &pb.AuthRoleGrantPermissionResponse{Header: header}, err
}

func (m *Member) RoleRevokePermission(ctx context.Context, r *pb.AuthRoleRevokePermissionRequest) (*pb.AuthRoleRevokePermissionResponse, error) {
	header, err := m.manage(ctx, func(u *users) error {
		permissions, exists := u.permissions[r.Role]
		if !exists {
			return rpctypes.ErrGRPCRoleNotFound
		}

		remaining := without(permissions, span{r.Key, r.RangeEnd})
		if len(remaining) == len(permissions) {
			return rpctypes.ErrGRPCPermissionNotGranted
		}
		u.permissions[r.Role] = remaining
		return nil
	})
	return &pb.AuthRoleRevokePermissionResponse{Header: header}, err
}

// without returns a copy of permissions that lacks the one for exactly the span s.
func without(permissions []permission, s span) []permission {
	return slices.DeleteFunc(slices.Clone(permissions), func(p permission) bool {
		return bytes.Equal(p.span.key, s.key) && bytes.Equal(p.span.end, s.end)
	})
}
