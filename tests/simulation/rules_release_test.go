package simulation

import (
	"strings"
	"time"
)

// sharesReaderKey reports whether h is a reader whose key may outlast its release, because other
// readers in client c hold the key, are releasing it, or are about to join it. began is when the
// release was called.
//
// New readers must not join once a writer holds the door. That is enforced only after the writer
// has been there for a moment in a settled simulation, because the client may not know of it
// sooner. The key must have been held for a moment too, because readers that waited for the first
// one's attempt share its result.
func (s *simulation) sharesReaderKey(h *hold, c *client, began time.Time) bool {
	if !strings.HasPrefix(h.lock.name, readers) {
		return false
	}
	const moment = 100 * time.Millisecond
	var holding, closed bool
	held := time.Since(h.from)
	for _, v := range h.lock.versions { // a restore may have brought the key back as another version
		for _, other := range v.holds {
			if v.revision == h.revision && other != h {
				held = max(held, time.Since(other.from))
				holding = holding || other.released.IsZero()
				closed = closed || !c.closing.IsZero() && !other.released.Before(c.closing) && !other.released.Before(began)
			}
		}
	}
	v := s.lock(door).now
	writer := v != nil && strings.HasPrefix(v.value, writes) && min(time.Since(v.began), held) > moment && s.settled()
	return holding || s.reading[h.client] > 0 && !writer || !s.unless(closedReader, closed)
}
