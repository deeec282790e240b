package simulation

import (
	"slices"
	"time"
)

// An acquisition identifies a call that acquired a lock, because each call uses a unique value.
type acquisition struct{ name, value string }

// A lockToken is a lock name and a fencing token, as passed to Extend and Release.
type lockToken struct {
	name  string
	token int64
}

// A tokenCall records that a client has called Extend or Release.
type tokenCall struct {
	client, method string
	lockToken
}

// A detachment records a call to Detach.
type detachment struct {
	client    *client
	from      *version // the attached lock
	began     time.Time
	failed    time.Time // when Detach returned an error; zero otherwise
	succeeded bool
}

// called reports whether a client has called Extend or Release with the token of the detached lock
// that uses this lease.
func (s *simulation) called(client, method string, lease int64) bool {
	return slices.ContainsFunc(s.detached[lease], func(t lockToken) bool {
		return s.tokenCalls[tokenCall{client, method, t}]
	})
}

// classifyToken returns whether a token has belonged to a "detached" or an "attached" lock at any
// time since then, or is "stale". In the first case, it also returns the detached version.
func (s *simulation) classifyToken(t lockToken, then time.Time) (kind string, detached *version) {
	kind = "stale"
	for _, v := range slices.Backward(s.lock(t.name).versions) {
		if v.revision != t.token || !v.lasted(then) {
			continue
		}
		if v.isDetached() {
			return "detached", v
		}
		kind = "attached"
	}
	return kind, nil
}

// promise records that a call has promised a detached lock until the given time. began is when the
// call began. promise locks s.mu.
func (s *simulation) promise(l *lockState, v *version, began, until time.Time) {
	expiry, leaseExists := s.cluster.LeaseExpiry(v.lease)

	s.mu.Lock()
	defer s.mu.Unlock()
	if leaseExists {
		s.checkLeaseExpiry(l, v, began, until, expiry)
	}

	if until.After(v.until) {
		v.until = until
	}
	s.checkPromise(l, v)
}
