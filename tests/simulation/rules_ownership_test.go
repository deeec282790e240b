package simulation

import (
	"context"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// written checks that a client's transaction deleted or replaced only that client's own keys. It
// may also delete the queue entry of the client that it hands off the lock to, and change a
// detached lock for which it has called Release.
//
// since is when etcd received the request. A request received before the last restore is skipped,
// because its revision belongs to the discarded history. written locks s.mu.
func (s *simulation) written(client string, since time.Time, resp *pb.TxnResponse) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !wrote(resp) || since.Before(s.restoredAt) {
		return
	}
	revision := resp.Header.Revision
	for _, c := range s.overwrites[revision] {
		owner := s.owners[c.lease]
		if owner == "" || owner == client {
			continue
		}
		if keys.IsDetached(c.lease) && s.called(client, "Release", c.lease) {
			continue
		}
		name, _, queued := strings.Cut(c.key, queueInfix)
		got := func(l *lockState) bool {
			return slices.ContainsFunc(l.versions, func(v *version) bool { return v.revision == revision && v.lease == c.lease })
		}
		handedOff := queued && got(s.lock(name))
		for i := range s.slots {
			handedOff = handedOff || queued && name == slotQueue && got(s.lock(slotName(i)))
		}
		if handedOff {
			continue
		}
		s.broken("client %s modified the key %s, which belongs to client %s", client, c.key, owner)
	}
}

// checkLeaseRequests returns interceptors that check every keepalive and revocation that c sends.
// These requests have no condition, so one with the wrong lease is unsafe whenever it arrives.
func (s *simulation) checkLeaseRequests(c *client) []grpc.DialOption {
	check := func(request any) {
		s.mu.Lock()
		defer s.mu.Unlock()
		switch r := request.(type) {
		case *pb.LeaseKeepAliveRequest:
			own := s.owners[r.ID] == c.name && !keys.IsDetached(r.ID)
			if s.owners[r.ID] != "" && !own && !s.called(c.name, "Extend", r.ID) {
				s.broken("client %s renewed a lease of client %s without calling Extend with its token", c.name, s.owners[r.ID])
			}
		case *pb.LeaseRevokeRequest:
			if s.owners[r.ID] != "" && s.owners[r.ID] != c.name && !s.called(c.name, "Release", r.ID) {
				s.broken("client %s revoked a lease of client %s without calling Release with its token", c.name, s.owners[r.ID])
			}
		}
	}
	unary := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		check(req)
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	stream := func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		st, err := open(ctx, desc, cc, method, opts...)
		if err != nil {
			return nil, err
		}
		return checkedStream{st, check}, nil
	}
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(unary), grpc.WithChainStreamInterceptor(stream)}
}
