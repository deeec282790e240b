package etcdtest

import "time"

// Lateness starts measuring how late a busy machine wakes a goroutine through a timer and a
// channel. The returned function stops the measurement and returns the worst delay.
func Lateness() (worst func() time.Duration) {
	const interval = 5 * time.Millisecond
	stop := make(chan struct{})
	result := make(chan time.Duration)

	go func() {
		var worst time.Duration
		for {
			due := time.Now().Add(interval)
			woken := make(chan struct{})
			time.AfterFunc(interval, func() { close(woken) })

			select {
			case <-woken:
				worst = max(worst, time.Since(due))
			case <-stop:
				result <- worst
				return
			}
		}
	}()

	return func() time.Duration {
		close(stop)
		return <-result
	}
}
