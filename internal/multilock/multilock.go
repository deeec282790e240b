// Package multilock acquires multiple locks without deadlocking. All clients acquire their locks in
// the same order, and no client waits for a lock while holding a later one.
package multilock

import (
	"slices"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// Locks is the set of locks to acquire, indexed from 0 in the order that all clients share.
type Locks interface {
	// Wait blocks until it has acquired lock i. It is called only when all earlier locks are held.
	Wait(i int) error

	// Try acquires lock i if it is free. It must be safe for concurrent use.
	Try(i int) (acquired bool)

	// Release releases a lock acquired by Try. It must be safe for concurrent use.
	Release(i int)
}

// maxBatch is the maximum number of locks that [Acquire] tries concurrently. That many fit in a few
// transactions.
const maxBatch = 256

// minBatch is the number of locks that [Acquire] tries concurrently after it has met contention.
const minBatch = 2

// Acquire acquires n locks. If Wait fails, Acquire returns its error, and the caller still holds
// locks 0 through held-1 but no others.
//
// In each round, Acquire waits for one lock and then tries a batch of the following locks
// concurrently.
func Acquire(n int, locks Locks) (held int, err error) {
	batch := maxBatch
	for held < n {
		if err := locks.Wait(held); err != nil {
			return held, err
		}
		held++

		acquired := make([]bool, min(batch, n-held))
		syncutil.For(len(acquired), maxBatch, func(i int) { acquired[i] = locks.Try(held + i) })
		contended := slices.Index(acquired, false)
		if contended < 0 { // the whole batch was free
			held += len(acquired)
			batch = min(2*batch, maxBatch)
			continue
		}

		// The next round waits for the contended lock, so no later lock may stay held.
		syncutil.For(len(acquired), maxBatch, func(i int) {
			if i > contended && acquired[i] {
				locks.Release(held + i)
			}
		})
		held += contended

		// Restart with a small batch that doubles each round, so that little work is wasted under
		// heavy contention.
		batch = minBatch
	}
	return held, nil
}
