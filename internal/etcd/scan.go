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

// wants reports whether to fetch a key, given whether it is attached to a lease.
func (n Need) wants(leased bool) bool {
	if n == IfLeased {
		return leased
	}
	return n == Always
}

// Page sizes, in keys. etcd counts all the remaining keys for every page, so pages grow tenfold to
// keep their number low. The cap bounds the member's memory use, because etcd loads the values even
// for a keys-only read.
const (
	firstPage  = 200
	pageGrowth = 10
	maxPage    = 16_000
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
	s := scan{client: c, ctx: ctx, need: need, onePageLimit: c.Within(ctx)}
	end := watch.PrefixEnd(prefix)
	size := int64(firstPage)
	current, err := s.list(rangeStart(prefix), end, size)
	if err != nil {
		return nil, err
	}

	var found []*mvccpb.KeyValue
	for {
		// List the next page while this one is fetched.
		var next page
		var listErr error
		var listing sync.WaitGroup
		if current.more {
			s.multiPage = true // from now on, each request has its own timeout
			size = min(pageGrowth*size, maxPage)
			listing.Go(func() { next, listErr = s.list(current.end, end, size) })
		}
		kvs, fetchErr := s.fetch(current)
		listing.Wait()

		// If the next page has no leases either, its fetch can skip a second listing.
		s.expectUnleased = !slices.ContainsFunc(kvs, hasLease)
		for _, kv := range kvs {
			// Ask again, because the key may have changed since it was listed.
			if need(string(kv.Key)).wants(hasLease(kv)) {
				found = append(found, kv)
			}
		}

		if err := cmp.Or(fetchErr, listErr); err != nil {
			return nil, err
		}
		if !current.more {
			return found, nil
		}
		current = next
	}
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
	req := &pb.RangeRequest{Key: from, RangeEnd: end, Limit: size, KeysOnly: true}
	result := s.client.CommitAlone(s.limit(), readTxn(req))
	if result.Err != nil {
		return page{}, result.Err
	}

	resp := result.Value.Responses[0].GetResponseRange()
	p := page{from: from, end: end, keys: resp.GetKvs(), more: resp.GetMore()}
	if p.more {
		last := p.keys[len(p.keys)-1]
		p.end = successor(last.Key) // where the next page starts
	}
	return p, nil
}

// fetch reads the needed keys of a page with their values.
//
// Since etcd 3.7, a keys-only read omits lease IDs unless it is sorted by value, which only works
// for a bounded range. A page that shows no leases may therefore have to be listed again, sorted by
// value.
func (s scan) fetch(p page) ([]*mvccpb.KeyValue, error) {
	// If the page shows no leases, etcd may have omitted them. The candidates are then the ranges
	// that would be needed if every key had one.
	assumeLeased := !slices.ContainsFunc(p.keys, hasLease)
	candidates, guessed := s.ranges(p, assumeLeased)
	if !guessed {
		return s.client.readRanges(s.limit, candidates) // no missing lease ID matters
	}

	// Only the part of the page that has candidates needs to be listed again.
	p.from = candidates[0].Key
	p.end = candidates[len(candidates)-1].RangeEnd

	// The transaction may take a shortcut instead of listing the keys. It returns nothing if no key
	// has a lease, or the values if there is one range whose keys all have one.
	t := s.relistTxn(p, candidates)
	result := s.client.CommitAlone(s.limit(), t)
	if result.Err != nil {
		return nil, result.Err
	}

	// An empty response means that the first listing was right: no key has a lease.
	if len(result.Value.Responses) > 0 {
		p.keys = result.Value.Responses[0].GetResponseRange().GetKvs()
		if len(candidates) == 1 && result.Value.Succeeded {
			return p.keys, nil // they all have leases, so the transaction has read their values
		}
		slices.SortFunc(p.keys, func(a, b *mvccpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) })
	}

	assumeLeased = false // the page's lease IDs are now reliable
	needed, _ := s.ranges(p, assumeLeased)
	return s.client.readRanges(s.limit, needed)
}

// relistTxn returns a transaction that lists a page again, sorted by value so that etcd includes
// the lease IDs. The candidates are the ranges that would be needed if every key had a lease.
//
// The transaction first tries one of two shortcuts, if either applies. Trying both would take a
// nested transaction, which etcd sends through Raft.
func (s scan) relistTxn(p page, candidates []*pb.RangeRequest) *pb.TxnRequest {
	relist := readTxn(&pb.RangeRequest{
		Key:        p.from,
		RangeEnd:   p.end,
		KeysOnly:   true,
		SortTarget: pb.RangeRequest_VALUE,
		SortOrder:  pb.RangeRequest_ASCEND,
	})

	switch {
	case s.expectUnleased:
		// The previous page had no needed key with a lease. If no key here has one, list nothing.
		noneLeased := p.compareLeasesWithZero(pb.Compare_EQUAL)
		return &pb.TxnRequest{Compare: noneLeased, Failure: relist.Success}

	case len(candidates) == 1:
		// The candidate keys are adjacent, and fetch has narrowed p to them. If they all have
		// leases, return their values, which saves a round trip.
		allLeased := p.compareLeasesWithZero(pb.Compare_NOT_EQUAL)
		readValues := readTxn(candidates[0])
		return &pb.TxnRequest{Compare: allLeased, Success: readValues.Success, Failure: relist.Success}

	default:
		return relist
	}
}

// compareLeasesWithZero returns a condition that every key in the page's range must meet. A lease
// ID of 0 means that the key has no lease.
func (p page) compareLeasesWithZero(result pb.Compare_CompareResult) []*pb.Compare {
	return []*pb.Compare{{
		Key:         p.from,
		RangeEnd:    p.end,
		Target:      pb.Compare_LEASE,
		Result:      result,
		TargetUnion: &pb.Compare_Lease{},
	}}
}

// ranges returns a read for each run of needed keys. Each range extends to the neighboring keys
// that aren't needed, so it also covers keys that were created since the page was listed.
//
// If assumeLeased is true, every key is treated as having a lease. The guessed result reports
// whether that assumption selected any key.
func (s scan) ranges(p page, assumeLeased bool) (ranges []*pb.RangeRequest, guessed bool) {
	var run *pb.RangeRequest // the read for the current run, or nil between runs
	for i, kv := range p.keys {
		need := s.need(string(kv.Key))
		if assumeLeased && need == IfLeased {
			guessed = true
		}

		wanted := need.wants(assumeLeased || hasLease(kv))
		switch {
		case wanted && run == nil:
			// A run extends to the end of the page, unless an unwanted key cuts it short.
			run = &pb.RangeRequest{Key: p.from, RangeEnd: p.end}
			if i > 0 {
				run.Key = successor(p.keys[i-1].Key)
			}
			ranges = append(ranges, run)

		case !wanted && run != nil:
			run.RangeEnd = kv.Key
			run = nil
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

// readRanges returns the keys in the ranges, in the order of the ranges. It sends them in rounds of
// up to readLanes concurrent transactions, and stops after a round with an error. The limit
// function returns the Limit for each transaction.
func (c *Client) readRanges(limit func() Limit, ranges []*pb.RangeRequest) ([]*mvccpb.KeyValue, error) {
	var found []*mvccpb.KeyValue
	for round := range slices.Chunk(ranges, readLanes*MaxOps) {
		batches := slices.Collect(slices.Chunk(round, MaxOps))
		kvs := make([][]*mvccpb.KeyValue, len(batches))
		errs := make([]error, len(batches))
		syncutil.For(len(batches), readLanes, func(i int) {
			kvs[i], errs[i] = c.readBatch(limit, batches[i])
		})

		if err := cmp.Or(errs...); err != nil {
			return nil, err
		}
		found = append(found, slices.Concat(kvs...)...)
	}
	return found, nil
}

// readBatch reads ranges in one transaction, or in halves if etcd has a low --max-txn-ops.
func (c *Client) readBatch(limit func() Limit, ranges []*pb.RangeRequest) ([]*mvccpb.KeyValue, error) {
	result := c.CommitAlone(limit(), readTxn(ranges...))
	if len(ranges) > 1 && errors.Is(result.Err, rpctypes.ErrTooManyOps) {
		half := len(ranges) / 2
		first, err := c.readBatch(limit, ranges[:half])
		if err != nil {
			return nil, err
		}
		second, err := c.readBatch(limit, ranges[half:])
		return append(first, second...), err
	}

	var kvs []*mvccpb.KeyValue
	for _, op := range result.Value.GetResponses() {
		kvs = append(kvs, op.GetResponseRange().GetKvs()...)
	}
	return kvs, result.Err
}
