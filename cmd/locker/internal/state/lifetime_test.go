package state

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

const ttl = time.Minute

// These index the clients and links that newClients returns.
const (
	observer = iota
	holder
)

// newClients returns a cluster and two of its clients, with their links.
func newClients(t *testing.T) (cluster *memetcd.Cluster, clients [2]*etcd.Client, links [2]*simnet.Link) {
	cluster = memetcd.New(memetcd.Config{Members: 3})
	t.Cleanup(cluster.Close)
	t.Cleanup(func() { time.Sleep(10 * time.Minute) }) // let in-flight messages arrive

	network := simnet.New(cluster, 1)
	for i, name := range []string{observer: "observer", holder: "holder"} {
		links[i] = network.Link(name, time.Millisecond)
		config := clientv3.Config{Endpoints: []string{"a:1", "b:1", "c:1"}, DialOptions: links[i].DialOptions()}
		c, err := locker.NewFromConfig(context.Background(), config, int64(ttl.Seconds()))
		require.NoError(t, err)
		t.Cleanup(func() { c.Close() })
		clients[i] = etcd.Inside(c)
	}
	return cluster, clients, links
}

// An election resets every lease, which must not make a dead holder look alive or a live one look
// dead.
func TestTracker_Election(t *testing.T) {
	for what, test := range map[string]struct {
		dead     bool
		election time.Duration            // seconds since the grant
		want     map[time.Duration]string // keyed by seconds since the grant
	}{
		"alive": {
			dead:     false,
			election: 45,
			want:     map[time.Duration]string{44: `^\ds ago`, 46: "unknown", 58: "unknown", 62: `^\ds ago`, 98: `^1\ds ago`},
		},
		"dead for long": {
			dead:     true,
			election: 45,
			want:     map[time.Duration]string{44: "unresponsive 4", 46: "unresponsive 4", 58: "unresponsive 5", 90: "unresponsive 1m"},
		},
		"dead for a while": {
			dead:     true,
			election: 15,
			want:     map[time.Duration]string{14: `^1\ds ago`, 16: "unknown", 44: "unknown", 50: "unresponsive 3"},
		},
	} {
		t.Run(what, func(t *testing.T) {
			simnet.Run(t, func(t *testing.T) {
				cluster, clients, links := newClients(t)
				id := int64(clients[holder].Leases()[0].ID)
				began := time.Now()
				if test.dead {
					links[holder].Crash()
				}
				time.AfterFunc(test.election*time.Second, cluster.ElectLeader)

				var tracker Tracker
				for at := time.Duration(2); at < 100; at += 2 {
					time.Sleep(time.Until(began.Add(at * time.Second)))
					lifetimes, err := tracker.Read(t.Context(), clients[observer], "key", []int64{id})
					require.NoError(t, err)

					l := lifetimes[id]
					require.Regexp(t, test.want[at], l.String(), "after %d s", at)
					if test.dead {
						require.False(t, l.Renewed, "after %d s: %+v", at, l)
					} else {
						require.False(t, l.Unresponsive(), "after %d s: %+v", at, l)
					}
				}
			})
		})
	}
}

// The member that reports a lease may not know the term of the etcd leader that reset it, so the
// read that follows has to reveal the election. A leader that is still taking over reports a
// practically infinite TTL.
func TestHistory_UnreliableSamples(t *testing.T) {
	now := time.Now()
	at := func(seconds, left time.Duration) sample {
		when := now.Add(seconds * time.Second)
		return sample{granted: ttl, left: left * time.Second, sent: when, received: when}
	}

	h := history{}.next(at(0, 40), 2, time.Time{})
	require.True(t, h.next(at(1, 59), 2, time.Time{}).Renewed)
	require.False(t, h.next(at(1, 59), 0, time.Time{}).Renewed)
	require.False(t, h.next(at(1, 59), 0, time.Time{}).next(at(5, 59), 3, time.Time{}).Renewed)
	require.False(t, h.next(at(1, 1<<33), 2, time.Time{}).Renewed)
}

// etcd reports 0 s for a lease that has expired until it revokes it, which is no sign of a
// keepalive. With a TTL of 1 s, however, it never reports more.
func TestHistory_NoTimeLeft(t *testing.T) {
	now := time.Now()
	seemsRenewed := func(granted time.Duration) bool {
		later := now.Add(2 * ttlRounding)
		h := history{}.next(sample{granted: granted, sent: now, received: now}, 2, time.Time{})
		return h.next(sample{granted: granted, sent: later, received: later}, 2, time.Time{}).Renewed
	}

	require.False(t, seemsRenewed(ttl))
	require.True(t, seemsRenewed(time.Second))
}

// An unresponsive etcd delays the result by a fixed time, however many leases there are.
func TestTracker_UnresponsiveEtcd(t *testing.T) {
	simnet.Run(t, func(t *testing.T) {
		_, clients, links := newClients(t)
		links[observer].Freeze(time.Minute)

		began := time.Now()
		_, err := new(Tracker).Read(t.Context(), clients[observer], "key", make([]int64, 3*leaseReadConcurrency))
		require.ErrorIs(t, err, etcd.ErrNoAnswer)
		require.Equal(t, leaseReadTimeout+clients[observer].Timeout, time.Since(began))
	})
}

// A detached lock counts down without ever becoming unresponsive, and an election restarts the
// countdown.
func TestTracker_Detached(t *testing.T) {
	simnet.Run(t, func(t *testing.T) {
		cluster, clients, _ := newClients(t)
		id, err := clients[holder].GrantUnrenewed(clients[holder].Within(t.Context()), ttl, keys.DetachedTag)
		require.NoError(t, err)

		var tracker Tracker
		after := func(d time.Duration) string {
			time.Sleep(d)
			lifetimes, err := tracker.Read(t.Context(), clients[observer], "key", []int64{id})
			require.NoError(t, err)
			require.False(t, lifetimes[id].Unresponsive())
			return lifetimes[id].String()
		}

		require.Equal(t, "expires in 9s", after(50*time.Second))

		cluster.ElectLeader()
		require.Regexp(t, `^expires in 5\ds$`, after(5*time.Second))
		require.Equal(t, "expired", after(2*ttl))
	})

	takingOver := Lifetime{Granted: ttl, Left: 200 * 365 * 24 * time.Hour, Detached: true}
	require.Equal(t, "expires in 1m00s", takingOver.String())
}

// WithExpiry sends no request for an attached lock, and gives up quickly if etcd is unresponsive.
func TestWithExpiry_Outage(t *testing.T) {
	simnet.Run(t, func(t *testing.T) {
		_, clients, links := newClients(t)
		links[observer].Freeze(time.Minute)
		began := time.Now()
		note := func(lease int64) string {
			h := Holder{Lease: lease}
			return WithExpiry(t.Context(), clients[observer], h).LeaseNote()
		}

		require.Empty(t, note(1))
		require.Zero(t, time.Since(began))

		require.Equal(t, ", detached", note(keys.DetachedTag))
		require.Equal(t, leaseReadTimeout, time.Since(began))
	})
}
