package lease

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcd/request"
)

// Grant returns the ID of a new lease that nobody renews. The low 16 bits of the ID are tag.
func Grant(limit request.Limit, conn *request.Conn, ttl time.Duration, tag uint16) (id int64, err error) {
	id, limit.HedgeLate = newID()&^0xffff|int64(tag), true
	return id, request.Do(limit, conn, func(ctx context.Context) (*pb.LeaseGrantResponse, error) {
		resp, err := conn.Lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: int64(ttl.Seconds())})
		if err = rpctypes.Error(err); errors.Is(err, rpctypes.ErrLeaseExist) { // from an earlier attempt
			err = nil
		}
		return resp, err
	}).Err
}

// Revoke deletes a lease and all its keys. It is not an error if the lease doesn't exist.
func Revoke(limit request.Limit, conn *request.Conn, id int64) error {
	limit.HedgeLate = true
	return request.Do(limit, conn, func(ctx context.Context) (*pb.LeaseRevokeResponse, error) {
		resp, err := conn.Lease.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: id})
		if err = rpctypes.Error(err); errors.Is(err, rpctypes.ErrLeaseNotFound) {
			err = nil
		}
		return resp, err
	}).Err
}
