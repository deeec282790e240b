package simulation

// The rules in this file apply to every acquisition, even during the storm. A holder is excused if
// an operator, a restore or a resumed etcd leader has removed its key; see Limitations in locker's
// package documentation.

// checkCommitted checks that a call reports success only if etcd has granted it the lock: etcd must
// have stored the caller's value at the token's revision. It returns that version, or nil.
func (u *user) checkCommitted(l *lockState, value string, token int64) *version {
	v := l.version(value, token)
	if v == nil {
		u.broken("client %s holds %s as %s with token %d, but etcd never stored that",
			u.client.name, l.name, value, token)
	}
	return v
}

// checkExclusion checks that a lock or slot has only one holder at a time.
func (s *simulation) checkExclusion(h *hold) {
	if h.excused {
		return
	}

	for _, other := range h.lock.holds {
		readersShareKey := h.joined && other.version == h.version
		if other.excused || readersShareKey {
			continue
		}
		s.broken("clients %s and %s both hold %s, with tokens %d and %d",
			other.client, h.client, h.lock.name, other.revision, h.revision)
	}
}

// checkToken checks that each acquisition of a lock or slot gets a higher fencing token than all
// earlier ones since the last restore.
func (s *simulation) checkToken(h *hold) {
	highest := h.lock.token
	readersShareToken := h.joined && h.revision == highest
	if h.excused || readersShareToken {
		return
	}

	if h.revision <= highest {
		s.broken("client %s holds %s with token %d, but token %d was already issued",
			h.client, h.lock.name, h.revision, highest)
	}
}

// checkRWExclusion checks that the read-write lock is held by any number of readers or by a single
// writer.
func (s *simulation) checkRWExclusion(h *hold) {
	if h.excused || !isRW(h.lock.name) {
		return
	}

	for name, l := range s.locks {
		bothRead := isReader(h.lock.name) && isReader(name)
		if !isRW(name) || bothRead {
			continue
		}
		for _, other := range l.holds {
			if !other.excused {
				s.broken("clients %s and %s hold %s and %s at the same time", h.client, other.client, h.lock.name, name)
			}
		}
	}
}

// checkRWToken checks that a writer's fencing token is higher than those of all earlier readers and
// writers, and lower than those of all later ones.
func (s *simulation) checkRWToken(h *hold) {
	if h.excused || !isRW(h.lock.name) {
		return
	}

	mustExceed := s.writerToken
	if h.lock.name == door {
		mustExceed = max(s.writerToken, s.readerToken)
	}
	if h.revision <= mustExceed {
		s.broken("client %s holds %s with token %d, after a writer with %d and a reader with %d",
			h.client, h.lock.name, h.revision, s.writerToken, s.readerToken)
	}
}

// checkSlotInRange checks that a caller configured with n slots only ever gets a slot below n. It
// locks u.mu.
func (u *user) checkSlotInRange(slot, n int) {
	if slot < 0 || slot >= n {
		u.fail("client %s got slot %d, but there are only %d", u.client.name, slot, n)
	}
}
