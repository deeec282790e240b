package simulation

import "time"

// checkWatcher checks that Watch has sent the current value, unless the change is too recent; see
// [user.mustSee]. It locks u.mu.
func (u *user) checkWatcher(w *watcher) {
	u.mu.Lock()
	defer u.mu.Unlock()
	now := w.lock.values[len(w.lock.values)-1]
	if old := min(time.Since(w.lock.since), time.Since(w.began)); u.mustSee(old) && (!w.any || w.last != now) {
		u.broken("client %s still sees %s as %q, but for %v it has been %q", u.client.name, w.lock.name, w.last, old, now)
	}
}

// checkFollowed checks that Follow has reported the current holder, unless the change is too
// recent; see [user.mustSee]. It locks u.mu.
func (u *user) checkFollowed(f *follower) {
	u.mu.Lock()
	defer u.mu.Unlock()
	token := int64(0)
	if f.lock.now != nil {
		token = f.lock.now.revision
	}
	if old := min(time.Since(f.lock.since), time.Since(f.began)); u.mustSee(old) && f.last.Token != token {
		u.broken("client %s still believes that %s has token %d, but for %v it has had %d", u.client.name, f.lock.name, f.last.Token, old, token)
	}
}

// mustSee reports whether an observer must have seen a change of this age. That requires a settled
// simulation, an open client, and an age of more than [grace] plus the slack.
func (u *user) mustSee(old time.Duration) bool {
	return u.settled() && u.client.closing.IsZero() && old > grace+u.slack()
}
