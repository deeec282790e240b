package simulation

import "strings"

// checkRWExclusion checks that a writer excludes all other holders, and that its token is higher
// than those of earlier holders and lower than those of later ones. A holder whose key was removed
// by an external writer is excused.
func (s *simulation) checkRWExclusion(h *hold) {
	reads := strings.HasPrefix(h.lock.name, readers)
	if h.excused || !reads && h.lock.name != door {
		return
	}
	for name, l := range s.locks {
		for _, other := range l.holds {
			if !other.excused && (name == door || !reads && strings.HasPrefix(name, readers)) {
				s.broken("clients %s and %s hold %s and %s at the same time", h.client, other.client, h.lock.name, name)
			}
		}
	}
	if h.revision <= s.writer || !reads && h.revision <= s.reader {
		s.broken("client %s holds %s with token %d, after a writer with %d and a reader with %d", h.client, h.lock.name, h.revision, s.writer, s.reader)
	}
	if reads {
		s.reader = max(s.reader, h.revision)
	} else {
		s.writer = h.revision
	}
}
