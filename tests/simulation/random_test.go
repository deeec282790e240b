package simulation

import (
	"math/rand/v2"
	"time"
)

// pick returns a random element of its arguments.
func pick[T any](r *rand.Rand, of ...T) T { return of[r.IntN(len(of))] }

// upTo returns a random duration in [0, most), or 0 if most is not positive.
func upTo(r *rand.Rand, most time.Duration) time.Duration {
	if most <= 0 {
		return 0
	}
	return time.Duration(r.Int64N(int64(most)))
}
