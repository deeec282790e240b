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

// Lease TTLs in seconds.
const (
	longTTL = 1000
	maxTTL  = 9e9 // etcd rejects anything longer
)

// maxNesting is how many levels of transactions a random transaction may contain.
const maxNesting = 2

// A generator produces random requests. They depend only on the seed and on earlier responses.
type generator struct {
	rand    *rand.Rand
	pair    *pair
	watcher string // the user that opens watches
	watches int64  // how many watches have been given a new ID
}

func newGenerator(seed uint64, p *pair) *generator {
	g := &generator{rand: rand.New(rand.NewPCG(seed, 1)), pair: p}
	g.watcher = g.user()
	return g
}

// oneIn returns true with a probability of 1/n.
func (g *generator) oneIn(n int) bool { return g.rand.IntN(n) == 0 }

// pick returns one of the choices at random.
func pick[T any](g *generator, choices ...T) T { return choices[g.rand.IntN(len(choices))] }

func (g *generator) user() string { return pick(g, root, guest, guest, guest, nobody) }

func (g *generator) key() []byte { return []byte(pick(g, keys...)) }

// end returns a range end, which may sort before the range's start. Half of the time it returns
// nil, which selects a single key.
func (g *generator) end() []byte {
	return pick(g, nil, nil, nil, []byte("b0"), []byte("c"), []byte{0})
}

func (g *generator) value() []byte { return []byte(pick(g, "x", "y", "z")) }

// revision returns 0, or a recent revision that may be compacted or slightly in the future.
func (g *generator) revision() int64 {
	if !g.oneIn(3) {
		return 0
	}

	const (
		maxAge    = 60 // revisions
		overshoot = 2  // revisions beyond either end of the history
	)
	lowest := max(1, g.pair.compacted-overshoot, g.pair.revision-maxAge)
	highest := g.pair.revision + overshoot
	return lowest + g.rand.Int64N(highest-lowest+1)
}

// lease returns a random lease ID, which may be 0 for no lease, or one that is never granted.
func (g *generator) lease() int64 { return int64(g.rand.IntN(leases + 2)) }

func (g *generator) request() (user string, r proto.Message) {
	return g.user(), g.message()
}

// message returns a request of any kind. Most are transactions.
func (g *generator) message() proto.Message {
	switch g.rand.IntN(40) {
	case 0, 1:
		return &pb.LeaseGrantRequest{
			ID:  1 + g.rand.Int64N(leases),
			TTL: pick[int64](g, longTTL, maxTTL+longTTL),
		}
	case 2:
		return &pb.LeaseRevokeRequest{ID: 1 + g.lease()}
	case 3:
		return &pb.LeaseTimeToLiveRequest{ID: g.lease(), Keys: g.oneIn(2)}
	case 4:
		return &pb.LeaseLeasesRequest{}
	case 5:
		return &pb.LeaseKeepAliveRequest{ID: g.lease()}
	case 6:
		action := pick(g, pb.AlarmRequest_GET, pb.AlarmRequest_ACTIVATE, pb.AlarmRequest_DEACTIVATE)
		return noSpaceAlarm(action)
	case 7, 8: // clear the alarm more often than it is raised
		return noSpaceAlarm(pb.AlarmRequest_DEACTIVATE)
	case 9, 10, 11:
		return g.get()
	case 12, 13, 14:
		return g.put()
	case 15:
		return g.delete()
	default:
		return g.txn(maxNesting)
	}
}

func (g *generator) txn(depth int) *pb.TxnRequest {
	t := &pb.TxnRequest{}
	for range g.rand.IntN(3) {
		t.Compare = append(t.Compare, g.compare())
	}
	t.Success = g.branch(depth)
	t.Failure = g.branch(depth)
	return t
}

func (g *generator) branch(depth int) (ops []*pb.RequestOp) {
	for range g.rand.IntN(4) {
		ops = append(ops, g.op(depth))
	}
	return ops
}

func (g *generator) compare() *pb.Compare {
	c := &pb.Compare{
		Key:      g.key(),
		RangeEnd: g.end(),
		Result:   pick(g, pb.Compare_EQUAL, pb.Compare_GREATER, pb.Compare_LESS, pb.Compare_NOT_EQUAL),
		Target:   pick(g, pb.Compare_VERSION, pb.Compare_CREATE, pb.Compare_MOD, pb.Compare_VALUE, pb.Compare_LEASE),
	}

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
		return putOp(g.put())
	case n < 4:
		d := g.delete()
		// etcd crashes if a put with IgnoreLease follows such a delete in the same transaction.
		if bytes.Equal(d.RangeEnd, []byte{0}) {
			d.RangeEnd = nil
		}
		return deleteOp(d)
	case n < 5 && depth > 0:
		return txnOp(g.txn(depth - 1))
	}
	return rangeOp(g.get())
}

func (g *generator) put() *pb.PutRequest {
	p := &pb.PutRequest{
		Key:         g.key(),
		Value:       g.value(),
		PrevKv:      g.oneIn(3),
		IgnoreLease: g.oneIn(8),
		IgnoreValue: g.oneIn(8),
	}

	// A put that sets a field that it asks to ignore is invalid, so only a few do.
	if p.IgnoreValue && !g.oneIn(5) {
		p.Value = nil
	}
	if !p.IgnoreLease || g.oneIn(5) {
		p.Lease = g.lease()
	}
	return p
}

func (g *generator) delete() *pb.DeleteRangeRequest {
	return &pb.DeleteRangeRequest{Key: g.key(), RangeEnd: g.end(), PrevKv: g.oneIn(2)}
}

func (g *generator) get() *pb.RangeRequest {
	const sortTargets = 5 // key, version, create revision, mod revision and value
	r := &pb.RangeRequest{
		Key:          g.key(),
		RangeEnd:     g.end(),
		Limit:        int64(g.rand.IntN(4)),
		Revision:     g.revision(),
		CountOnly:    g.oneIn(8),
		KeysOnly:     g.oneIn(4),
		SortTarget:   pb.RangeRequest_SortTarget(g.rand.IntN(sortTargets)),
		SortOrder:    pick(g, pb.RangeRequest_NONE, pb.RangeRequest_ASCEND, pb.RangeRequest_DESCEND),
		Serializable: g.oneIn(2),
	}

	if g.oneIn(3) {
		r.MinCreateRevision = g.revision()
		r.MaxCreateRevision = g.revision()
		r.MinModRevision = g.revision()
		r.MaxModRevision = g.revision()
	}
	return r
}

// watch returns a random create request. Some requests let etcd choose the watch ID, and some ask
// for an ID that may be in use. Both kinds watch a key that every user can read, because when etcd
// 3.4 denies a request, it cancels the existing watch with the ID in that response.
func (g *generator) watch() *pb.WatchCreateRequest {
	r := &pb.WatchCreateRequest{
		Key:           g.key(),
		RangeEnd:      g.end(),
		PrevKv:        g.oneIn(2),
		StartRevision: g.revision(),
	}
	if g.oneIn(3) {
		filter := pick(g, pb.WatchCreateRequest_NOPUT, pb.WatchCreateRequest_NODELETE)
		r.Filters = append(r.Filters, filter)
	}

	const firstID = 100 // above the IDs that etcd assigns
	switch g.rand.IntN(8) {
	case 0: // etcd chooses the ID
		r.Key = []byte("a")
		r.RangeEnd = nil
	case 1: // the ID may be in use
		r.Key = []byte("a")
		r.RangeEnd = nil
		r.WatchId = firstID
	default:
		g.watches++
		r.WatchId = firstID + g.watches
	}
	return r
}
