package lease

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcd/request"
	"github.com/PumpkinSeed/locker/internal/etcd/retry"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// maxAuthCheckAge is how long the result of an [authCheck] is cached. It has to expire because an
// operator can enable authentication at any time.
const maxAuthCheckAge = time.Minute

// An authCheck is an attempt to find out whether authentication is enabled.
type authCheck struct {
	sent     time.Time
	done     chan struct{} // closed when the check has finished
	disabled bool          // authentication is definitely disabled
}

// checkAuthLocked returns the most recent [authCheck], or starts a new one if that is older than
// maxAuthCheckAge.
func (p *Pool) checkAuthLocked() *authCheck {
	previous := p.auth
	if previous != nil && time.Since(previous.sent) <= maxAuthCheckAge {
		return previous
	}

	check := &authCheck{sent: time.Now(), done: make(chan struct{})}
	wasDisabled := previous != nil && syncutil.Closed(previous.done) && previous.disabled
	p.auth = check
	p.running.Go(func() {
		defer close(check.done)
		check.disabled = p.isAuthDisabled(wasDisabled) // the old result can save a request
	})
	return check
}

// isAuthDisabled asks etcd, and reports whether authentication is definitely disabled. wasDisabled
// is the result of the previous check.
func (p *Pool) isAuthDisabled(wasDisabled bool) bool {
	// Leave the callers half of their timeout for the grant.
	limit := retry.Limit{Ctx: p.Open, Deadline: time.Now().Add(p.Timeout / 2)}

	// A denied read settles the question without the warning that etcd logs for a denied UserList.
	// An allowed read is a wasted request, so send it only if a denial is likely.
	probablyEnabled := !wasDisabled && p.Conn.HasCredentials()
	if probablyEnabled && p.deniesRead(limit) {
		return false
	}

	// When authentication is enabled, only root may list etcd's users, and the list isn't empty.
	// AuthStatus would be more precise, but during a cluster upgrade a newer member may forward
	// that request to an etcd 3.4 member, which crashes on it.
	listUsers := func(ctx context.Context, m request.Member) (*pb.AuthUserListResponse, error) {
		return request.Call(ctx, m, m.Route.Auth.UserList, &pb.AuthUserListRequest{})
	}
	result := request.Do(limit, p.Conn, listUsers)
	return result.Err == nil && len(result.Value.Users) == 0
}

// deniesRead reports whether etcd denies access to a key that no ordinary user can read. A denial
// proves that authentication is enabled, and avoids the warning that etcd logs when it denies a
// request to list users.
func (p *Pool) deniesRead(limit retry.Limit) bool {
	count := &pb.RangeRequest{Key: []byte{0}, CountOnly: true, Serializable: true}
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: count}}
	r := request.Do(limit, p.Conn, func(ctx context.Context, m request.Member) (*pb.TxnResponse, error) {
		return m.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{read}})
	})
	return errors.Is(r.Err, rpctypes.ErrPermissionDenied)
}
