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
	told := make(chan Loss, 1)
	go func() {
		poll := time.NewTicker(5 * time.Millisecond)
		defer poll.Stop()
		for l := (Loss{}); ; {
			select {
			case <-done:
				l.Told = time.Now()
				told <- l
				return
			case <-poll.C:
				// Read the clock first, so that a delay can't make the deadline seem later than it
				// is.
				at := time.Now()
				if left := remaining(); left > 0 && at.Add(left).After(l.Deadline) {
					l.Deadline = at.Add(left)
				}
			}
		}
	}()
	return told
}
