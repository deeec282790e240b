package fidelity

import (
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// addUsers creates root and guest, and compares some invalid auth requests along the way. The guest
// can read and write a, read the range [b, d), write every key from c onward, and watch the marker.
func (p *pair) addUsers() {
	p.t.Helper()
	p.do(nobody, &pb.AuthEnableRequest{})
	for _, user := range []string{root, guest} {
		p.must(nobody, &pb.AuthUserAddRequest{Name: user, Password: user})
		p.must(nobody, &pb.AuthRoleAddRequest{Name: user})
	}

	p.do(nobody, &pb.AuthUserAddRequest{Name: root})
	p.do(nobody, &pb.AuthRoleAddRequest{Name: root})
	p.do(nobody, &pb.AuthEnableRequest{})
	p.do(nobody, &pb.AuthUserGrantRoleRequest{User: "absent", Role: root})
	p.do(nobody, &pb.AuthUserGrantRoleRequest{User: root, Role: "absent"})

	for _, user := range []string{root, guest} {
		p.must(nobody, &pb.AuthUserGrantRoleRequest{User: user, Role: user})
	}
	p.must(nobody, &pb.AuthUserListRequest{})

	for _, perm := range []*authpb.Permission{
		{PermType: authpb.Permission_READ, Key: []byte("b"), RangeEnd: []byte("c")},
		{PermType: authpb.Permission_READ, Key: []byte("c"), RangeEnd: []byte("d")},
		{PermType: authpb.Permission_WRITE, Key: []byte("c"), RangeEnd: []byte{0}},
		{PermType: authpb.Permission_READWRITE, Key: []byte("a")},
		{PermType: authpb.Permission_READ, Key: []byte(marker)},
	} {
		p.must(nobody, &pb.AuthRoleGrantPermissionRequest{Name: guest, Perm: perm})
	}

	// A permission can be revoked only once.
	p.must(nobody, &pb.AuthRoleGrantPermissionRequest{Name: guest, Perm: &authpb.Permission{Key: []byte("d")}})
	p.must(nobody, &pb.AuthRoleRevokePermissionRequest{Role: guest, Key: []byte("d")})
	p.do(nobody, &pb.AuthRoleRevokePermissionRequest{Role: guest, Key: []byte("d")})
}

// checkUsers compares requests that only root may send, including one that invalidates a user's
// auth tokens.
func (p *pair) checkUsers() {
	p.t.Helper()
	p.enableAuth()

	for _, user := range []string{nobody, guest, root} {
		p.do(user, &pb.AuthUserListRequest{})
		p.do(user, &pb.AuthUserDeleteRequest{Name: root})
		p.do(user, &pb.AuthUserDeleteRequest{Name: "absent"})
		p.do(user, &pb.AuthUserChangePasswordRequest{Name: "absent", Password: "new"})
	}

	read := &pb.RangeRequest{Key: []byte("a")}
	p.must(guest, read)
	p.must(root, &pb.AuthUserChangePasswordRequest{Name: guest, Password: guest})
	p.do(guest, read)

	p.must(root, &pb.AuthUserAddRequest{Name: "new", Password: "new"})
	p.must(root, &pb.AuthUserDeleteRequest{Name: "new"})
	p.must(root, &pb.AuthUserListRequest{})

	p.disableAuth()
}

// checkLeasePermissions compares what happens when the guest uses a lease that has a key it may not
// write.
func (p *pair) checkLeasePermissions() {
	p.t.Helper()
	const id = leases + 1
	p.enableAuth()
	p.must(root, &pb.LeaseGrantRequest{ID: id, TTL: longTTL})

	put := &pb.PutRequest{Key: []byte("a"), Lease: id}
	txn := txnOf(putOp(put))
	uses := []proto.Message{
		put,
		txn,
		txnOf(txnOp(txn)),
		&pb.LeaseKeepAliveRequest{ID: id},
		&pb.LeaseTimeToLiveRequest{ID: id, Keys: true},
	}
	for _, key := range []string{"c", "b"} { // the guest may write c, but not b
		p.must(root, &pb.PutRequest{Key: []byte(key), Lease: id})
		for _, r := range uses {
			p.do(guest, r)
		}
	}

	p.do(guest, &pb.LeaseRevokeRequest{ID: id})
	p.do(root, &pb.LeaseRevokeRequest{ID: id})
	p.disableAuth()
}

// checkSizes compares requests just below and above etcd's limits on size and operation count.
func (p *pair) checkSizes() {
	p.t.Helper()
	const (
		maxRequestBytes = 1<<20 + 1<<19 // what etcd can commit
		maxMessageBytes = 2 << 20       // what its gRPC server accepts
		maxTxnOps       = 128
	)

	for _, size := range []int{maxRequestBytes - 100, maxRequestBytes, maxMessageBytes + 1} {
		p.do(nobody, &pb.PutRequest{Key: []byte("a"), Value: make([]byte, size)})
	}

	count := rangeOp(&pb.RangeRequest{Key: []byte("a"), CountOnly: true})
	reads := func(n int) []*pb.RequestOp { return slices.Repeat([]*pb.RequestOp{count}, n) }
	p.must(nobody, &pb.TxnRequest{Success: reads(maxTxnOps)})
	p.do(nobody, &pb.TxnRequest{Success: reads(maxTxnOps + 1)})

	// A nested transaction shares the limit with its parent.
	nested := []*pb.RequestOp{txnOp(&pb.TxnRequest{Success: reads(100)})}
	p.do(nobody, &pb.TxnRequest{Success: nested})
	p.do(nobody, &pb.TxnRequest{Failure: slices.Concat(nested, reads(30))})
}

// checkExpiry compares the expiry of a lease, which deletes all its keys in one revision. It takes
// 2 s, which is etcd's minimum TTL.
func (p *pair) checkExpiry() {
	p.t.Helper()
	const id = leases + 1
	const watchID = 1
	w := p.watch(nobody)
	w.create(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}, WatchId: watchID, PrevKv: true})

	p.must(nobody, &pb.LeaseGrantRequest{ID: id, TTL: -1}) // etcd raises the TTL to its minimum
	for _, key := range []string{"b", "c", "a"} {
		p.must(nobody, &pb.PutRequest{Key: []byte(key), Lease: id})
	}

	w.await(func(s *stream) bool { return s.reachedLocked(watchID, p.revision+1) })
	w.compare()

	p.do(nobody, &pb.LeaseTimeToLiveRequest{ID: id, Keys: true})
	p.must(nobody, &pb.LeaseKeepAliveRequest{ID: id})
}
