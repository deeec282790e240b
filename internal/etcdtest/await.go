package etcdtest

import (
	"fmt"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Soon is the default timeout for events that should happen promptly.
const Soon = 10 * time.Second

// Receive returns the next value from ch, or the zero value once ch is closed. It fails the test if
// that takes longer than [Soon].
func Receive[T any](t testing.TB, ch <-chan T) T {
	t.Helper()
	return ReceiveWithin(t, ch, Soon)
}

// ReceiveWithin is like [Receive], but with a custom timeout. A value that is already available is
// received even if limit is zero.
func ReceiveWithin[T any](t testing.TB, ch <-chan T, limit time.Duration) (v T) {
	t.Helper()

	// With a limit of zero, a single select could pick the timer although a value is ready.
	select {
	case v = <-ch:
		return v
	default:
	}

	select {
	case v = <-ch:
	case <-time.After(limit):
		require.FailNow(t, "nothing was received", "within %v", limit)
	}
	return v
}

// Send sends v on ch. It fails the test if that takes longer than [Soon].
func Send[T any](t testing.TB, ch chan<- T, v T) {
	t.Helper()
	select {
	case ch <- v:
	case <-time.After(Soon):
		require.FailNow(t, "nobody received")
	}
}

// Eventually polls cond until it returns true, and fails the test if that takes longer than [Soon].
// Use it when there is no channel to wait on.
func Eventually(t testing.TB, what string, cond func() bool) {
	t.Helper()
	EventuallyWithin(t, Soon, what, cond)
}

// EventuallyWithin is like [Eventually], but with a custom timeout.
func EventuallyWithin(t testing.TB, limit time.Duration, what string, cond func() bool) {
	t.Helper()
	const pollInterval = 2 * time.Millisecond

	deadline := time.Now().Add(limit)
	for !cond() {
		if time.Now().After(deadline) {
			require.FailNow(t, "this never happened: "+what)
		}
		time.Sleep(pollInterval)
	}
}

// names counts the calls to [NewName].
var names atomic.Int64

// NewName returns a lock name that no other test uses, in this or any other process.
func NewName() string {
	return fmt.Sprintf("test-%d-%d/%d", os.Getpid(), time.Now().UnixNano(), names.Add(1))
}
