package fidelity

import (
	"bytes"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

var keys = []string{"a", "b", "b/1", "b/2", "b/3", "c", "d"}

// leases is the number of leases that random requests can grant. Their IDs start at 1, and their
// TTLs are so long that none expires.
const leases = 4

// A generator produces random requests. They depend only on the seed and on earlier responses.
type generator struct {
	rand     *rand.Rand
	pair     *pair
	withAuth bool
	watcher  string // the user that opens watches
	watches  int64
}

func newGenerator(seed uint64, p *pair) *generator {
	g := &generator{rand: rand.New(rand.NewPCG(seed, 1)), pair: p}
	g.watcher = g.user()
	return g
}

func (g *generator) user() string { return []string{root, guest, guest, guest, nobody}[g.rand.IntN(5)] }

func (g *generator) key() []byte { return []byte(keys[g.rand.IntN(len(keys))]) }

// end returns a range end, which may sort before the range's start. Half of the time it returns
// nil, which selects a single key.
func (g *generator) end() []byte {
	return [][]byte{nil, nil, nil, []byte("b0"), []byte("c"), {0}}[g.rand.IntN(6)]
}

func (g *generator) value() []byte { return []byte{byte('x' + g.rand.IntN(3))} }

// revision returns 0, or a recent revision that may be compacted or slightly in the future.
func (g *generator) revision() int64 {
	if g.rand.IntN(3) > 0 {
		return 0
	}
	from := max(1, g.pair.compacted-2, g.pair.revision-60)
	return from + g.rand.Int64N(g.pair.revision+3-from)
}

// lease returns a random lease ID, which may be 0 for no lease, or one that is never granted.
func (g *generator) lease() int64 { return int64(g.rand.IntN(leases + 2)) }

func (g *generator) request() (user string, r proto.Message) {
	return g.user(), g.message()
}

func (g *generator) message() proto.Message {
	switch n := g.rand.IntN(40); n {
	case 0, 1:
		return &pb.LeaseGrantRequest{ID: 1 + g.rand.Int64N(leases), TTL: 1000 + int64(g.rand.IntN(2))*9e9}
	case 2:
		return &pb.LeaseRevokeRequest{ID: 1 + g.lease()}
	case 3:
		return &pb.LeaseTimeToLiveRequest{ID: g.lease(), Keys: g.rand.IntN(2) == 0}
	case 4:
		return &pb.LeaseLeasesRequest{}
	case 5:
		return &pb.LeaseKeepAliveRequest{ID: g.lease()}
	case 6:
		return &pb.AlarmRequest{Action: pb.AlarmRequest_AlarmAction(g.rand.IntN(3)), Alarm: pb.AlarmType_NOSPACE, MemberID: 1}
	case 7, 8: // clear the alarm more often than it is raised
		return &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: 1}
	case 9, 10, 11:
		return g.get()
	case 12, 13, 14:
		return g.put()
	case 15:
		return g.delete()
	default:
		return g.txn(2)
	}
}

func (g *generator) txn(depth int) *pb.TxnRequest {
	t := &pb.TxnRequest{}
	for range g.rand.IntN(3) {
		t.Compare = append(t.Compare, g.compare())
	}
	for _, ops := range []*[]*pb.RequestOp{&t.Success, &t.Failure} {
		for range g.rand.IntN(4) {
			*ops = append(*ops, g.op(depth))
		}
	}
	return t
}

func (g *generator) compare() *pb.Compare {
	c := &pb.Compare{Key: g.key(), RangeEnd: g.end(), Result: pb.Compare_CompareResult(g.rand.IntN(4)), Target: pb.Compare_CompareTarget(g.rand.IntN(5))}
	switch c.Target {
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: int64(g.rand.IntN(4))}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: g.revision()}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: g.revision()}
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: g.value()}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: g.lease()}
	}
	return c
}

func (g *generator) op(depth int) *pb.RequestOp {
	switch n := g.rand.IntN(8); {
	case n < 3:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: g.put()}}
	case n < 4:
		d := g.delete()
		// etcd crashes if a put with IgnoreLease follows such a delete in the same transaction.
		if bytes.Equal(d.RangeEnd, []byte{0}) {
			d.RangeEnd = nil
		}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: d}}
	case n < 5 && depth > 0:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: g.txn(depth - 1)}}
	}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: g.get()}}
}

func (g *generator) put() *pb.PutRequest {
	p := &pb.PutRequest{Key: g.key(), Value: g.value(), PrevKv: g.rand.IntN(3) == 0, IgnoreLease: g.rand.IntN(8) == 0, IgnoreValue: g.rand.IntN(8) == 0}
	if p.IgnoreValue && g.rand.IntN(5) > 0 {
		p.Value = nil
	}
	if !p.IgnoreLease || g.rand.IntN(5) == 0 {
		p.Lease = g.lease()
	}
	return p
}

func (g *generator) delete() *pb.DeleteRangeRequest {
	return &pb.DeleteRangeRequest{Key: g.key(), RangeEnd: g.end(), PrevKv: g.rand.IntN(2) == 0}
}

func (g *generator) get() *pb.RangeRequest {
	r := &pb.RangeRequest{
		Key: g.key(), RangeEnd: g.end(), Limit: int64(g.rand.IntN(4)), Revision: g.revision(), CountOnly: g.rand.IntN(8) == 0, KeysOnly: g.rand.IntN(4) == 0,
		SortTarget: pb.RangeRequest_SortTarget(g.rand.IntN(5)), SortOrder: pb.RangeRequest_SortOrder(g.rand.IntN(3)), Serializable: g.rand.IntN(2) == 0,
	}
	if g.rand.IntN(3) == 0 {
		r.MinCreateRevision, r.MaxCreateRevision, r.MinModRevision, r.MaxModRevision = g.revision(), g.revision(), g.revision(), g.revision()
	}
	return r
}

// watch returns a random create request. Some requests let etcd choose the watch ID, and some ask
// for an ID that may be in use. Both kinds watch a key that every user can read, because when etcd
// 3.4 denies a request, it cancels the existing watch with the ID in that response.
func (g *generator) watch() *pb.WatchCreateRequest {
	const firstID = 100 // above the IDs that etcd assigns
	r := &pb.WatchCreateRequest{Key: g.key(), RangeEnd: g.end(), PrevKv: g.rand.IntN(2) == 0, StartRevision: g.revision()}
	if g.rand.IntN(3) == 0 {
		r.Filters = []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_FilterType(g.rand.IntN(2))}
	}
	switch g.rand.IntN(8) {
	case 0:
		r.Key, r.RangeEnd = []byte("a"), nil
	case 1:
		r.Key, r.RangeEnd, r.WatchId = []byte("a"), nil, firstID
	default:
		g.watches++
		r.WatchId = firstID + g.watches
	}
	return r
}
