package holds

import "hash/maphash"

// maxRecent is how many names a [Table] is guaranteed to remember after it has stopped using them.
// If a restore from backup brings back a key that the client has released, the name identifies the
// key as the client's own.
const maxRecent = 1000

// recentNames remembers the most recently added names: at least maxRecent distinct ones, and at
// most twice that many. It stores hashes, because names can be large.
type recentNames struct{ newer, older map[uint64]struct{} }

var nameSeed = maphash.MakeSeed()

// add remembers name, and may forget the oldest names to make room.
func (r *recentNames) add(name string) {
	if r.newer == nil || len(r.newer) == maxRecent {
		// Start a new generation, and reuse the map of the one that is forgotten.
		r.newer, r.older = r.older, r.newer
		clear(r.newer)
		if r.newer == nil {
			r.newer = map[uint64]struct{}{}
		}
	}
	r.newer[maphash.String(nameSeed, name)] = struct{}{}
}

// Knows reports whether the client is using a name, or has used it recently.
func (t *Table) Knows(name string) bool {
	hash := maphash.String(nameSeed, name)

	t.mu.Lock()
	defer t.mu.Unlock()
	_, newer := t.recent.newer[hash]
	_, older := t.recent.older[hash]
	return newer || older || t.records[name] != nil
}

// HasReleased reports whether the client has ever finished using a name.
func (t *Table) HasReleased() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.recent.newer != nil
}
