package dial

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A lookupResult is what the name server does with one lookup.
type lookupResult struct {
	after   time.Duration
	address string
	err     error
}

// scripted returns a resolver that gets the given results in turn, and the number of its lookups.
func scripted(results ...lookupResult) (*resolver, *atomic.Int64) {
	r := newResolver()
	lookups := new(atomic.Int64)
	r.lookup = func(context.Context, string) ([]string, error) {
		turn := lookups.Add(1) - 1
		result := results[turn]

		time.Sleep(result.after)
		if result.err != nil {
			return nil, result.err
		}
		return []string{result.address}, nil
	}
	return r, lookups
}

func TestResolve_AfterAnEarlierLookup(t *testing.T) {
	for what, c := range map[string]struct {
		second    lookupResult
		want, err string
		took      time.Duration
	}{
		"the host has moved": {
			second: lookupResult{address: "127.0.0.2"},
			want:   "127.0.0.2:1",
		},
		"the query is lost": {
			second: lookupResult{after: 5 * time.Second, address: "127.0.0.2"},
			want:   "127.0.0.1:1",
			took:   reuseAddressesAfter,
		},
		"the name server fails": {
			second: lookupResult{err: &net.DNSError{Err: "server misbehaving"}},
			want:   "127.0.0.1:1",
		},
		"the name no longer exists": {
			second: lookupResult{err: &net.DNSError{Err: "no such host", Name: "etcd", IsNotFound: true}},
			err:    "DNS error: lookup etcd: no such host",
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			defer time.Sleep(c.second.after) // lets the second lookup finish
			r, _ := scripted(lookupResult{address: "127.0.0.1"}, c.second)
			_, err := r.resolve(t.Context(), "etcd", "1")
			require.NoError(t, err)

			began := time.Now()
			addresses, err := r.resolve(t.Context(), "etcd", "1")
			require.Equal(t, c.took, time.Since(began), what)

			if c.err != "" {
				require.EqualError(t, err, c.err)
				return
			}
			require.NoError(t, err, what)
			require.Equal(t, []string{c.want}, addresses, what)
		})
	}
}

// The first name server is down, so every lookup takes 5 s. The dials that give up meanwhile blame
// DNS, and don't make the lookup start over.
func TestResolve_SlowFirstLookup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, lookups := scripted(lookupResult{after: 5*time.Second - 1, address: "127.0.0.1"})
		for range 4 {
			_, err := r.resolve(t.Context(), "etcd", "1")
			require.EqualError(t, err, "DNS lookup of etcd is taking over 1s")
		}

		addresses, err := r.resolve(t.Context(), "etcd", "1")
		require.NoError(t, err)
		require.Equal(t, []string{"127.0.0.1:1"}, addresses)
		require.EqualValues(t, 1, lookups.Load())
	})
}

func TestResolve_NeedsNoLookupForAnAddress(t *testing.T) {
	r, _ := scripted()
	addresses, err := r.resolve(t.Context(), "::1", "1")
	require.NoError(t, err)
	require.Equal(t, []string{"[::1]:1"}, addresses)
}

// Successive dials start with different addresses, in whatever order DNS lists them.
func TestResolve_RotatesShuffledAddresses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newResolver()
		hosts := []string{"10.0.0.1", "10.0.0.2", "10.0.0.3"}
		r.lookup = func(context.Context, string) ([]string, error) {
			hosts = []string{hosts[2], hosts[0], hosts[1]}
			return hosts, nil
		}

		var first []string
		for range 3 {
			addresses, err := r.resolve(t.Context(), "etcd", "1")
			require.NoError(t, err)
			first = append(first, addresses[0])
		}

		require.ElementsMatch(t, []string{"10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"}, first)
	})
}

// A name keeps appearing and disappearing, as that of a restarting pod does. Each dial gets an
// address or an error, even if another dial's lookup finishes right after its own.
func TestResolve_FlappingName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newResolver()
		var lookups atomic.Int64
		r.lookup = func(context.Context, string) ([]string, error) {
			lookup := lookups.Add(1)
			if lookup%2 == 0 {
				return nil, nil
			}
			return []string{"127.0.0.1"}, nil
		}

		var empty atomic.Int64
		var dials sync.WaitGroup
		for range 8 {
			dials.Go(func() {
				for range 500 {
					addresses, err := r.addressesOf(t.Context(), "etcd")
					if err == nil && len(addresses) == 0 {
						empty.Add(1)
					}
				}
			})
		}
		dials.Wait()

		require.Zero(t, empty.Load(), "results with neither an address nor an error")
	})
}
