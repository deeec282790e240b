package holds

import "strings"

// Admit lets in the readers that are waiting for a read-write lock's door, which the caller must
// hold. The readers are the waiters whose values begin with prefix.
//
// part is the caller's own read lock, or nil if the caller failed to get one.
//
//   - If part's whole is still held, every waiting reader gets a new part of that whole.
//   - Otherwise the first waiting reader gets the door itself, so that it can try to acquire a read
//     lock. Admit then reports true, and the caller must not release the door.
func (t *Table) Admit(door, part *Hold, prefix string) (passedOn bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if !door.Held() {
		return false // the door may belong to a writer by now
	}

	r := t.records[door.Name]
	var next *Waiter
	for w := r.waiters.first; w != nil; w = next {
		next = r.waiters.after(w) // removing w clears its links
		if !strings.HasPrefix(w.want.Value, prefix) {
			continue // a writer keeps its place
		}

		t.removeWaiterLocked(r, w)
		if part == nil || !part.whole.Held() {
			w.Outcome <- Outcome{Hold: door, Waited: true}
			return true
		}
		newPart := t.beginPartLocked(part.whole, w.calledAt)
		w.Outcome <- Outcome{Hold: newPart, Waited: true}
	}
	return false
}
