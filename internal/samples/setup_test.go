package samples

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/PumpkinSeed/locker/lockertest"
)

// long skips a slow test under -short.
func long(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("skipping a long test in short mode")
	}
}

// simulate runs a test in virtual time against an in-memory etcd server. The test fails if it leaks
// a goroutine.
func simulate(t *testing.T, test func(t *testing.T, server *lockertest.Server)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		// Keepalives advance virtual time forever, so synctest cannot detect a stuck test.
		stuck := time.AfterFunc(10*time.Hour, func() { panic(t.Name() + " is stuck") })
		defer stuck.Stop()

		test(t, lockertest.NewServer(t))
	})
}

// start calls f in a new goroutine, waits until it blocks or returns, and returns a channel for its
// result.
func start[T any](f func() T) <-chan T {
	result := make(chan T, 1)
	go func() { result <- f() }()
	synctest.Wait()
	return result
}

// A scheduleFunc adapts a function to a schedule. It returns the first tick after the given time.
type scheduleFunc func(time.Time) time.Time

func (f scheduleFunc) Next(t time.Time) time.Time { return f(t) }

// every returns a schedule whose ticks are multiples of d.
func every(d time.Duration) scheduleFunc {
	return func(t time.Time) time.Time { return t.Truncate(d).Add(d) }
}

// daily returns a schedule with one tick a day, at the given time after midnight UTC.
func daily(at time.Duration) scheduleFunc {
	return func(t time.Time) time.Time { return every(24 * time.Hour)(t.Add(-at)).Add(at) }
}
