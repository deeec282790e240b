// Package multilock acquires several locks so that two clients cannot block each other for ever. All
// clients acquire their locks in the same order, and none waits for a lock while it holds a later
// one.
package multilock

import (
	"slices"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// Locks are the locks that a caller wants, from 0 on, in the order that all clients share.
type Locks interface {
	// Wait acquires a lock, and waits while others have it. The caller holds all locks before it.
	Wait(i int) error

	// Try acquires a lock if it is free. Several goroutines call it at the same time.
	Try(i int) (acquired bool)

	// Release releases a lock that Try has acquired. Several goroutines call it at the same time.
	Release(i int)
}

// most is how many locks Acquire tries at the same time. They fit into a few transactions.
const most = 256

// Acquire acquires n locks. With an error of Wait, the first locks are held, and all others are
// not.
//
// Acquire waits for one lock, and then tries those after it at the same time. If one of these is
// taken, Acquire releases those behind it, and waits for it. Then it tries few at first, and more
// each time. So a client that meets others all the time does little in vain.
func Acquire(n int, locks Locks) (held int, err error) {
	for together := most; held < n; together = min(2*together, most) {
		if err := locks.Wait(held); err != nil {
			return held, err
		}
		held++
		acquired := make([]bool, min(together, n-held))
		syncutil.For(len(acquired), most, func(i int) { acquired[i] = locks.Try(held + i) })
		taken := slices.Index(acquired, false)
		if taken < 0 {
			held += len(acquired)
			continue
		}
		syncutil.For(len(acquired), most, func(i int) {
			if i > taken && acquired[i] {
				locks.Release(held + i)
			}
		})
		held, together = held+taken, 1
	}
	return held, nil
}
