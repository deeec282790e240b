package state

import (
	"context"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A Lifetime is what is known about a holder's lease.
type Lifetime struct {
	Granted time.Duration // the TTL; 0 if the lease no longer exists
	Left    time.Duration // rounded down to seconds
	Age     time.Duration // a lower bound on the time since the last keepalive
	Reset   bool          // an election reset the lease, and no keepalive has been seen since
	Renewed bool          // the Tracker has seen a keepalive since the last election

	Detached bool // the lease belongs to a detached lock, so no keepalives are expected
}

// Unresponsive reports whether the holder's last keepalive is more than half the TTL old. A holder
// sends one every third of the TTL, unless it has crashed, is paused, or cannot reach etcd. A
// detached lock is never unresponsive.
func (l Lifetime) Unresponsive() bool { return !l.Detached && l.Age > l.Granted/2 }

// ExpiresIn returns the time until the lease expires unless it is renewed. It is capped at the TTL,
// because an etcd leader that is still taking over reports centuries.
func (l Lifetime) ExpiresIn() time.Duration { return min(l.Left, l.Granted) }

// String describes when the lease was last renewed or, for a detached lock, when it expires.
func (l Lifetime) String() string {
	switch {
	case l.Detached && l.Granted == 0: // the lease no longer exists
		return "expired"
	case l.Detached:
		return "expires in " + show.Remaining(l.ExpiresIn())
	case l.Unresponsive():
		return "unresponsive " + show.Duration(l.Age)
	case l.Reset: // an election has hidden the time of the last keepalive
		return "unknown"
	}
	return show.Duration(l.Age) + " ago"
}

const (
	leaseReadTimeout     = 2 * time.Second // for reading all leases together
	leaseReadConcurrency = 8

	// etcd rounds a lease's remaining time down, so it may be up to ttlRounding more than reported.
	ttlRounding = time.Second
)

// A Tracker follows other clients' leases over successive reads. A new etcd leader resets every
// lease, so a later expiry proves a keepalive only if there was no election between the two reads.
// The zero value is ready to use. A Tracker is not safe for concurrent use.
type Tracker struct {
	term    uint64    // the Raft term at the end of the last read
	elected time.Time // when the term last changed
	leases  map[int64]history
}

// A history is a lease's last [Lifetime], plus the state that the next read is compared with.
type history struct {
	Lifetime
	readAt  time.Time
	term    uint64    // the Raft term in which expires was observed; 0 if unreliable
	expires time.Time // upper bound on the expiry, barring a keepalive or an election
}

// A sample is one LeaseTimeToLive response.
type sample struct {
	granted, left  time.Duration
	sent, received time.Time
	err            error
}

// Read returns the lifetimes of leases, omitting those that etcd doesn't report in time. It ends
// with a linearizable read of key, which reveals any election, and returns the error of that read.
// Any key that the user may read will do.
func (t *Tracker) Read(ctx context.Context, client *etcd.Client, key string, ids []int64) (map[int64]Lifetime, error) {
	termBefore := client.Term()
	samples := readSamples(ctx, client, ids)
	const asPrefix = false
	if err := client.Readable(client.Within(ctx), key, asPrefix); err != nil {
		return nil, err
	}
	termAfter := client.Term()

	// A new etcd leader resets every lease, which looks like a keepalive. To tell the two apart,
	// record when the Raft term changed, and which term the samples belong to.
	lastTerm := t.term
	if lastTerm == 0 { // this is the first read
		lastTerm = termBefore
	}
	if termAfter != lastTerm {
		t.elected = time.Now()
	}
	t.term = termAfter

	sampleTerm := termAfter
	if termAfter != termBefore {
		sampleTerm = 0 // unknown: the samples may come from either leader
	}

	lifetimes := make(map[int64]Lifetime, len(ids))
	leases := make(map[int64]history, len(ids))
	for i, id := range ids {
		h := t.leases[id] // kept for the next read if this one failed
		if samples[i].err == nil {
			h = h.next(samples[i], sampleTerm, t.elected)
			h.Detached = keys.IsDetached(id)
			lifetimes[id] = h.Lifetime
		}
		leases[id] = h
	}
	t.leases = leases // forgets the leases that are not in ids
	return lifetimes, nil
}

// readSamples reads leases concurrently under one deadline, and returns a sample for each ID.
func readSamples(ctx context.Context, client *etcd.Client, ids []int64) []sample {
	samples := make([]sample, len(ids))
	limit := etcd.Limit{Ctx: ctx, Deadline: time.Now().Add(leaseReadTimeout)}
	syncutil.For(len(ids), leaseReadConcurrency, func(i int) {
		s := &samples[i]
		s.sent = time.Now()
		s.granted, s.left, s.err = client.TimeToLive(limit, ids[i])
		s.received = time.Now()
	})
	return samples
}

// next returns the history updated with a sample from the given Raft term, which is 0 if unknown.
// elected is when the last election was noticed. h is zero on a lease's first read.
//
// Both a keepalive and an election postpone a lease's expiry. In the result, Renewed means that a
// keepalive was seen since the last election, and Reset that an election may have postponed the
// expiry, with no keepalive seen since. Age is a lower bound on the time since the last keepalive,
// and the expires field is an upper bound on the expiry.
func (h history) next(s sample, term uint64, elected time.Time) history {
	if s.granted == 0 {
		return history{} // the lease no longer exists
	}

	maxLeft := s.left + ttlRounding // etcd rounds down to seconds
	minAge := max(0, s.granted-maxLeft)
	updated := history{
		Lifetime: Lifetime{Granted: s.granted, Left: s.left, Age: minAge},
		readAt:   s.received,
	}
	if s.left <= s.granted { // a leader that is still taking over reports centuries
		updated.term = term
		updated.expires = s.received.Add(maxLeft)
	}

	sameTerm := updated.term != 0 && updated.term == h.term
	earliestExpiry := s.sent.Add(s.left)

	// etcd also reports 0 s left for a lease that has expired and is waiting to be revoked. After a
	// keepalive, it reports more, unless the TTL is so short that it rounds down to 0.
	mayHaveExpired := s.left == 0 && s.granted > ttlRounding

	switch {
	case !sameTerm:
		// There is no expiry to compare with. For a lease that was read before, that means an
		// election. On a lease's first read, there are two other signs of a reset:
		//
		//   - The full TTL remains. A new etcd leader sets the remaining time to the TTL plus the
		//     election timeout, whereas after a keepalive it rounds down to less than the TTL.
		//   - The last election was less than a TTL ago, so the lease needed no keepalive since.
		readBefore := h.Granted != 0
		hasFullTTL := s.left >= s.granted
		recentElection := s.sent.Sub(elected) < s.granted
		updated.Reset = readBefore || hasFullTTL || recentElection

	case earliestExpiry.After(h.expires) && !mayHaveExpired:
		// Within a term, only a keepalive postpones the expiry.
		updated.Renewed = true

	default:
		// The sample shows no keepalive, although rounding may hide one. Keep the earlier bound on
		// the expiry, which a later sample is more likely to exceed after a keepalive.
		updated.Reset = h.Reset
		updated.Renewed = h.Renewed
		if h.expires.Before(updated.expires) {
			updated.expires = h.expires
		}
	}

	if updated.Reset && h.Unresponsive() { // an election doesn't revive a holder
		updated.Age = h.Age + updated.readAt.Sub(h.readAt)
	}
	return updated
}

// WithExpiry returns h with its Lifetime filled in if the lock is detached and etcd responds in
// time. It sends no request for any other lock.
func WithExpiry(ctx context.Context, client *etcd.Client, h Holder) Holder {
	if !h.IsDetached() {
		return h
	}

	limit := etcd.Limit{Ctx: ctx, Deadline: time.Now().Add(leaseReadTimeout)}
	if granted, left, err := client.TimeToLive(limit, h.Lease); err == nil {
		h.Lifetime = Lifetime{Granted: granted, Left: left, Detached: true}
	}
	return h
}

// LeasesOf returns the distinct leases of holders.
func LeasesOf(holders []Holder) (ids []int64) {
	for _, h := range holders {
		if h.Lease != 0 {
			ids = append(ids, h.Lease)
		}
	}

	slices.Sort(ids)
	return slices.Compact(ids)
}
