package memetcd

import (
	"iter"
	"slices"
)

// A watchSet holds the watches of one stream. It indexes each watch by a prefix that all its keys
// share, so dispatching an event takes a few map lookups instead of a scan of every watch. Its
// fields are guarded by Cluster.mu.
type watchSet struct {
	byID     map[int64]*watch
	byPrefix map[string]map[*watch]bool
	lengths  []int // sorted lengths of all prefixes that were ever in byPrefix
	added    int   // the serial of the newest watch
}

func newWatchSet() watchSet {
	return watchSet{byID: map[int64]*watch{}, byPrefix: map[string]map[*watch]bool{}}
}

// add inserts a watch whose ID is not in use, and assigns its serial.
func (s *watchSet) add(w *watch) {
	s.added++
	w.serial = s.added
	s.byID[w.id] = w

	prefix := w.span.prefix()
	if s.byPrefix[prefix] == nil {
		s.byPrefix[prefix] = map[*watch]bool{}
	}
	s.byPrefix[prefix][w] = true

	if i, found := slices.BinarySearch(s.lengths, len(prefix)); !found {
		s.lengths = slices.Insert(s.lengths, i, len(prefix))
	}
}

func (s *watchSet) remove(w *watch) {
	delete(s.byID, w.id)

	prefix := w.span.prefix()
	delete(s.byPrefix[prefix], w)
	if len(s.byPrefix[prefix]) == 0 {
		delete(s.byPrefix, prefix)
	}
}

// candidates returns an iterator over the watches whose prefix matches key, in no particular order.
// They include every watch whose span contains key, and possibly others.
func (s *watchSet) candidates(key []byte) iter.Seq[*watch] {
	return func(yield func(*watch) bool) {
		for _, n := range s.lengths {
			if n > len(key) {
				return
			}
			for w := range s.byPrefix[string(key[:n])] {
				if !yield(w) {
					return
				}
			}
		}
	}
}

// prefix returns a prefix that all keys in the span share.
func (s span) prefix() string {
	switch {
	case s.isKey():
		return string(s.key)
	case s.isOpen():
		return ""
	}

	n := 0
	for n < len(s.key) && n < len(s.end) && s.key[n] == s.end[n] {
		n++
	}
	return string(s.key[:n])
}
