package simulation

import (
	"math/rand/v2"
	"time"
)

// oneIn reports true with a probability of 1/n.
func oneIn(r *rand.Rand, n int) bool { return r.IntN(n) == 0 }

// pick returns a random element of its arguments.
func pick[T any](r *rand.Rand, of ...T) T { return of[r.IntN(len(of))] }

// upTo returns a random duration in [0, limit), or 0 if limit is not positive.
func upTo(r *rand.Rand, limit time.Duration) time.Duration {
	if limit <= 0 {
		return 0
	}
	return r.N(limit)
}

// sleepUpTo sleeps for a random duration below limit, but not beyond end.
func sleepUpTo(r *rand.Rand, limit time.Duration, end time.Time) {
	time.Sleep(min(upTo(r, limit), time.Until(end)))
}
