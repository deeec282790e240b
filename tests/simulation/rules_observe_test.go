package simulation

import (
	"slices"
	"time"

	"github.com/PumpkinSeed/locker"
)

// checkRead checks that Get and Holders return a value that the lock had during the call.
func (u *user) checkRead(name, value string, began time.Time) {
	if !u.lock(name).hadValue(began, value) {
		u.broken("client %s read %s as %q, a value it did not have during the call", u.client.name, name, value)
	}
}

// checkHolder checks that Holder returns a holder that the lock had during the call.
func (u *user) checkHolder(l *lockState, h locker.Holder, began time.Time) {
	matches := func(v *version) bool {
		return v.value == h.Value && v.revision == h.Token && v.lease == h.Lease && v.lasted(began)
	}
	if h.Name != l.name || !slices.ContainsFunc(l.versions, matches) {
		u.broken("client %s: Holder returned %+v, a state that %s did not have during the call",
			u.client.name, h, l.name)
	}
}

// checkNoHolder checks that Holder returns LockNotFound only if the lock was free during the call.
func (u *user) checkNoHolder(l *lockState, began time.Time) {
	if !l.hadValue(began, "") {
		u.broken("client %s: Holder reported that %s is free, but it was held during the whole call",
			u.client.name, l.name)
	}
}

// checkWatchChanged checks that Watch sends nothing if the value is unchanged.
func (u *user) checkWatchChanged(w *watcher, value string) {
	if w.received && value == w.last {
		u.broken("client %s was told twice that %s is %q", u.client.name, w.lock.name, value)
	}
}

// checkWatchOrder checks that Watch sends the lock's values in order, unless a backup was restored
// during the call. It returns the indexes in the lock's values that this value may correspond to.
func (u *user) checkWatchOrder(w *watcher, value string) (positions []int) {
	// Watch may skip values, but it must report that the lock was free between two holders.
	holderToHolder := w.received && w.last != "" && value != ""

	values := w.lock.values
	for _, from := range w.positions {
		for i := from + 1; i < len(values); i++ {
			if holderToHolder && values[i] == "" {
				break
			}
			if values[i] == value {
				positions = append(positions, i)
			}
		}
	}

	if len(positions) == 0 && !u.restoredAfter(w.began) {
		u.broken("client %s saw %s change to %q from %q, which never happened",
			u.client.name, w.lock.name, value, w.last)
	}

	slices.Sort(positions)
	return slices.Compact(positions)
}

// checkWatchCurrent checks that Watch has sent the lock's current value, unless the change is too
// recent; see [user.mustSee]. It locks u.mu.
func (u *user) checkWatchCurrent(w *watcher) {
	u.mu.Lock()
	defer u.mu.Unlock()

	current := w.lock.values[len(w.lock.values)-1]
	upToDate := w.received && w.last == current
	age := min(time.Since(w.lock.changedAt), time.Since(w.began))
	if !upToDate && u.mustSee(age) {
		u.broken("client %s still sees %s as %q, but for %v it has been %q",
			u.client.name, w.lock.name, w.last, age, current)
	}
}

// checkFollowChange checks that Follow reports only real changes, and never the same acquisition or
// a free lock twice in a row. It doesn't apply if a backup was restored during the call.
func (u *user) checkFollowChange(f *follower, h locker.Holder) {
	if u.restoredAfter(f.began) {
		return
	}

	switch {
	case h.Token == f.last.Token:
		u.broken("client %s was told twice that %s has token %d", u.client.name, f.lock.name, h.Token)
	case h.Token == 0:
		u.checkFollowFree(f)
	case h.Token > 0:
		u.checkFollowHolder(f, h)
	}
}

// checkFollowFree checks that Follow reports a free lock only if the lock has been free since the
// holder that it last reported.
func (u *user) checkFollowFree(f *follower) {
	deletedSince := f.token > 0 && slices.ContainsFunc(f.lock.versions, func(v *version) bool {
		deleted := !v.exists() && v.next == nil
		return deleted && v.revision >= f.token
	})
	freeAtFirst := f.token == 0 && f.lock.wasFree(f.began)
	if !deletedSince && !freeAtFirst {
		u.broken("client %s: Follow reported that %s is free after token %d, but it was held",
			u.client.name, f.lock.name, f.token)
	}
}

// checkFollowHolder checks that Follow reports only holders that the lock had during the call, and
// in the order of their fencing tokens.
func (u *user) checkFollowHolder(f *follower, h locker.Holder) {
	switch v := f.lock.version(h.Value, h.Token); {
	case v == nil:
		u.broken("client %s: Follow reported that %s is %q with token %d, but it never was",
			u.client.name, f.lock.name, h.Value, h.Token)
	case !v.lasted(f.began):
		u.broken("client %s: Follow reported that %s has token %d, but that holder was gone before the call",
			u.client.name, f.lock.name, h.Token)
	case h.Token <= f.token:
		u.broken("client %s: Follow reported that %s has token %d after token %d",
			u.client.name, f.lock.name, h.Token, f.token)
	}
}

// checkFollowCurrent checks that Follow has delivered the latest holder, unless the change is too
// recent; see [user.mustSee]. It locks u.mu.
func (u *user) checkFollowCurrent(f *follower) {
	u.mu.Lock()
	defer u.mu.Unlock()

	var token int64
	if f.lock.current != nil {
		token = f.lock.current.revision
	}

	age := min(time.Since(f.lock.changedAt), time.Since(f.began))
	if f.last.Token != token && u.mustSee(age) {
		u.broken("client %s still believes that %s has token %d, but for %v it has had %d",
			u.client.name, f.lock.name, f.last.Token, age, token)
	}
}

// mustSee reports whether an observer must have seen a change of this age.
func (u *user) mustSee(age time.Duration) bool {
	return u.settled() && u.client.open() && age > grace+u.slack()
}
