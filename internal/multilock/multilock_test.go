package multilock

import (
	"errors"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// A table is a fake set of locks, some of which other clients hold. Those clients release a lock as
// soon as Wait is called for it.
type table struct {
	t *testing.T

	mu        sync.Mutex // guards the fields below
	contended map[int]bool
	ours      map[int]bool
	fails     int   // Wait returns an error for this lock; -1 for none
	waits     []int // the arguments of Wait, in order
	tries     int   // calls to Try
}

var errTest = errors.New("test")

func (l *table) Wait(i int) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	require.Len(l.t, l.ours, i, "Wait should be called with exactly the earlier locks held")
	l.waits = append(l.waits, i)
	if i == l.fails {
		return errTest
	}

	delete(l.contended, i)
	l.ours[i] = true
	return nil
}

func (l *table) Try(i int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.tries++
	if l.contended[i] {
		return false
	}
	l.ours[i] = true
	return true
}

func (l *table) Release(i int) {
	l.mu.Lock()
	defer l.mu.Unlock()

	require.True(l.t, l.ours[i])
	delete(l.ours, i)
}

func newTable(t *testing.T) *table {
	return &table{t: t, contended: map[int]bool{}, ours: map[int]bool{}, fails: -1}
}

// Free locks cost one attempt each, and few round trips.
func TestAcquire_Free(t *testing.T) {
	l := newTable(t)
	held, err := Acquire(500, l)
	require.NoError(t, err)
	require.Equal(t, 500, held)
	require.Len(t, l.ours, 500)
	require.Equal(t, []int{0, 257}, l.waits) // a full batch of tries lies between them
	require.Equal(t, 498, l.tries)
}

// Whichever locks are contended, Acquire ends up holding all of them or, after an error, exactly
// those before the one that failed. The number of tries stays linear in the number of locks.
func TestAcquire_SomeAreContended(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	for range 1000 {
		l := newTable(t)
		n := 1 + random.IntN(40)
		for range random.IntN(n + 1) {
			l.contended[random.IntN(n)] = true
		}
		if random.IntN(3) == 0 {
			l.fails = random.IntN(n)
			l.contended[l.fails] = true // keeps Try from acquiring it
		}

		held, err := Acquire(n, l)

		if l.fails >= 0 {
			require.Equal(t, errTest, err)
			require.Equal(t, l.fails, held)
		} else {
			require.NoError(t, err)
			require.Equal(t, n, held)
		}
		require.Len(t, l.ours, held)
		for i := range held {
			require.True(t, l.ours[i])
		}
		require.LessOrEqual(t, l.tries, 4*n)
	}
}
