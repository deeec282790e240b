package etcdtest

import "time"

// A Loss records when a lock was lost because its lease was not renewed.
type Loss struct {
	Deadline time.Time // the local deadline for holding the lock; unaffected by machine load
	Told     time.Time // when the holder was notified
}

// FollowLoss tracks a held lock until done is closed, and then sends its [Loss] on the returned
// channel. remaining returns how long the lock is certain to be held.
func FollowLoss(done <-chan struct{}, remaining func() time.Duration) <-chan Loss {
	const pollInterval = 5 * time.Millisecond

	told := make(chan Loss, 1)
	go func() {
		poll := time.NewTicker(pollInterval)
		defer poll.Stop()

		var latest time.Time
		for {
			select {
			case <-done:
				told <- Loss{Deadline: latest, Told: time.Now()}
				return
			case <-poll.C:
			}

			// Read the clock first, so that a delay can't make the deadline seem later than it is.
			now := time.Now()
			left := remaining()
			deadline := now.Add(left)
			if left > 0 && deadline.After(latest) {
				latest = deadline
			}
		}
	}()
	return told
}
