package etcd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcd/watch"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A Need tells [Client.Scan] whether to fetch a key.
type Need int

const (
	Skip     Need = iota
	IfLeased      // only if the key is attached to a lease
	Always
)

func (n Need) wants(leased bool) bool { return n == Always || n == IfLeased && leased }

// Page sizes, in keys. etcd counts all the remaining keys for every page, so pages grow tenfold to
// keep their number low. The cap bounds the member's memory use, because etcd loads the values even
// for a keys-only read.
const (
	firstPage = 200
	maxPage   = 16_000
)

// readLanes is how many transactions one call of readRanges has in flight.
const readLanes = 4

// Scan returns keys under a prefix, in order, without downloading other applications' data. It
// lists up to 16,000 keys at a time without their values, and asks the need function about each
// one. It then fetches and returns only the keys that the caller needs. The result is not a
// snapshot.
//
// ctx bounds the whole scan. If the keys fit in the first page, the client's timeout also applies
// to the whole scan. Otherwise it applies to each request.
func (c *Client) Scan(ctx context.Context, prefix string, need func(key string) Need) ([]*mvccpb.KeyValue, error) {
	var found []*mvccpb.KeyValue
	s, end := scan{client: c, ctx: ctx, need: need, onePageLimit: c.Within(ctx)}, watch.PrefixEnd(prefix)
	p, err := s.list([]byte(cmp.Or(prefix, "\x00")), end, firstPage)
	for size := int64(10 * firstPage); err == nil; size = min(10*size, maxPage) {
		var next page
		var nextErr error
		var listing sync.WaitGroup
		if p.more { // list the next page while this one is fetched
			s.multiPage = true
			listing.Go(func() { next, nextErr = s.list(p.end, end, size) })
		}
		kvs, fetchErr := s.fetch(p)
		listing.Wait()
		s.expectUnleased = !slices.ContainsFunc(kvs, hasLease)
		for _, kv := range kvs {
			if need(string(kv.Key)).wants(kv.Lease != 0) { // the key may have changed since it was listed
				found = append(found, kv)
			}
		}
		if err = cmp.Or(fetchErr, nextErr); err == nil && !p.more {
			return found, nil
		}
		p = next
	}
	return nil, err
}

// A page holds all the keys in the range [from, end), in order and without their values.
type page struct {
	from, end []byte
	keys      []*mvccpb.KeyValue
	more      bool // another page follows
}

// A scan is the state of one call to [Client.Scan].
type scan struct {
	client       *Client
	ctx          context.Context
	need         func(key string) Need
	onePageLimit Limit // shared by all requests if there is only one page
	multiPage    bool  // there is more than one page

	expectUnleased bool // the previous page had no needed key with a lease
}

func hasLease(kv *mvccpb.KeyValue) bool { return kv.Lease != 0 }

// limit returns the Limit for the scan's next request.
func (s scan) limit() Limit {
	if !s.multiPage {
		return s.onePageLimit
	}
	return s.client.Within(s.ctx)
}

// list returns the first page of the keys in [from, end).
func (s scan) list(from, end []byte, size int64) (page, error) {
	r := s.client.CommitAlone(s.limit(), readTxn(&pb.RangeRequest{Key: from, RangeEnd: end, Limit: size, KeysOnly: true}))
	if r.Err != nil {
		return page{}, r.Err
	}
	resp := r.Value.Responses[0].GetResponseRange()
	p := page{from, end, resp.GetKvs(), resp.GetMore()}
	if p.more {
		p.end = successor(p.keys[len(p.keys)-1].Key)
	}
	return p, nil
}

// fetch reads the needed keys of a page with their values.
//
// Since etcd 3.7, a keys-only read omits lease IDs unless it is sorted by value, which only works
// for a bounded range. A page that shows no leases may therefore have to be listed again, sorted by
// value. The transaction that does so first tries one of two shortcuts:
//
//   - If the previous page had no needed key with a lease, the transaction checks whether any
//     candidate key has a lease. If none has, it lists nothing.
//   - Otherwise, if the candidate keys are adjacent, it checks whether they all have leases. If so,
//     it returns their values, which saves a round trip.
//
// Trying both shortcuts would take a nested transaction, which etcd sends through Raft.
func (s scan) fetch(p page) ([]*mvccpb.KeyValue, error) {
	ranges, guessed := s.ranges(p, !slices.ContainsFunc(p.keys, hasLease))
	if guessed {
		p.from, p.end = ranges[0].Key, ranges[len(ranges)-1].RangeEnd
		t := readTxn(&pb.RangeRequest{Key: p.from, RangeEnd: p.end, KeysOnly: true, SortTarget: pb.RangeRequest_VALUE, SortOrder: pb.RangeRequest_ASCEND})
		allLeases := func(result pb.Compare_CompareResult) []*pb.Compare { // compares lease IDs with 0
			return []*pb.Compare{{Key: p.from, RangeEnd: p.end, Target: pb.Compare_LEASE, Result: result, TargetUnion: &pb.Compare_Lease{}}}
		}
		switch {
		case s.expectUnleased:
			t = &pb.TxnRequest{Compare: allLeases(pb.Compare_EQUAL), Failure: t.Success}
		case len(ranges) == 1:
			t = &pb.TxnRequest{Compare: allLeases(pb.Compare_NOT_EQUAL), Success: readTxn(ranges[0]).Success, Failure: t.Success}
		}
		r := s.client.CommitAlone(s.limit(), t)
		if r.Err != nil {
			return nil, r.Err
		}
		if len(r.Value.Responses) > 0 { // otherwise the listing was right: no key has a lease
			p.keys = r.Value.Responses[0].GetResponseRange().GetKvs()
			if len(ranges) == 1 && r.Value.Succeeded {
				return p.keys, nil
			}
			slices.SortFunc(p.keys, func(a, b *mvccpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) })
		}
		ranges, _ = s.ranges(p, false)
	}
	return s.client.readRanges(s.limit, ranges)
}

// ranges returns a read for each run of needed keys. Each range extends to the neighboring keys
// that aren't needed, so it also covers keys that were created since the page was listed.
//
// If assumeLeased is true, every key is treated as having a lease. The guessed result reports
// whether that assumption selected any key.
func (s scan) ranges(p page, assumeLeased bool) (ranges []*pb.RangeRequest, guessed bool) {
	var open *pb.RangeRequest
	for i, kv := range p.keys {
		need := s.need(string(kv.Key))
		guessed = guessed || assumeLeased && need == IfLeased
		switch wanted := need.wants(assumeLeased || kv.Lease != 0); {
		case wanted && open == nil:
			open = &pb.RangeRequest{Key: p.from, RangeEnd: p.end}
			if i > 0 {
				open.Key = successor(p.keys[i-1].Key)
			}
			ranges = append(ranges, open)
		case !wanted && open != nil:
			open.RangeEnd, open = kv.Key, nil
		}
	}
	return ranges, guessed
}

// successor returns the first possible key after key.
func successor(key []byte) []byte { return append(slices.Clip(key), 0) }

// ReadKeys reads the given keys and returns those that exist. Up to [MaxOps] keys are read at a
// single revision. ctx bounds the call, and the client's timeout bounds each request.
func (c *Client) ReadKeys(ctx context.Context, keys ...string) ([]*mvccpb.KeyValue, error) {
	ranges := make([]*pb.RangeRequest, len(keys))
	for i, key := range keys {
		ranges[i] = &pb.RangeRequest{Key: []byte(key)}
	}
	return c.readRanges(func() Limit { return c.Within(ctx) }, ranges)
}

// readRanges returns the keys in the ranges, in the order of the ranges.
func (c *Client) readRanges(limit func() Limit, ranges []*pb.RangeRequest) ([]*mvccpb.KeyValue, error) {
	var found []*mvccpb.KeyValue
	for round := range slices.Chunk(ranges, readLanes*MaxOps) {
		batches := slices.Collect(slices.Chunk(round, MaxOps))
		kvs, errs := make([][]*mvccpb.KeyValue, len(batches)), make([]error, len(batches))
		syncutil.For(len(batches), readLanes, func(i int) { kvs[i], errs[i] = c.readBatch(limit, batches[i]) })
		if err := cmp.Or(errs...); err != nil {
			return nil, err
		}
		found = append(found, slices.Concat(kvs...)...)
	}
	return found, nil
}

// readBatch reads ranges in one transaction, or in halves if etcd has a low --max-txn-ops.
func (c *Client) readBatch(limit func() Limit, ranges []*pb.RangeRequest) (kvs []*mvccpb.KeyValue, err error) {
	r := c.CommitAlone(limit(), readTxn(ranges...))
	if half := len(ranges) / 2; half > 0 && errors.Is(r.Err, rpctypes.ErrTooManyOps) {
		if kvs, err = c.readBatch(limit, ranges[:half]); err != nil {
			return nil, err
		}
		rest, err := c.readBatch(limit, ranges[half:])
		return append(kvs, rest...), err
	}
	for _, op := range r.Value.GetResponses() {
		kvs = append(kvs, op.GetResponseRange().GetKvs()...)
	}
	return kvs, r.Err
}
