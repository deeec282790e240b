package holds

import "time"

// An Obstacle describes what is keeping this client's goroutines from acquiring a lock.
//
// For a round trip or two after a holder has released the lock, the client doesn't know whether
// someone else has it. The Obstacle is then a past one: Taken is false, and Cleared is set.
type Obstacle struct {
	Taken         bool      // someone else holds the lock
	Holder        string    // the holder's value, or "" if unknown
	HolderIsStale bool      // Holder may be stale, because the client isn't watching its key
	Cleared       time.Time // when Taken stopped being true; zero if it still is, or never was
	Err           error     // etcd's last error, if it hasn't responded since; not set by the Table
}

// HeldBy returns the [Obstacle] for a lock that is held with the given value.
func HeldBy(value string) Obstacle { return Obstacle{Taken: true, Holder: value} }

// Exists reports whether o is a current or a past obstacle.
func (o Obstacle) Exists() bool { return o.Taken || !o.Cleared.IsZero() }

// Past returns a copy of o that is marked as cleared now. If o.Taken is already false, it returns o
// unchanged.
func (o Obstacle) Past() Obstacle {
	if o.Taken {
		o.Taken = false
		o.Cleared = time.Now()
	}
	return o
}

// Or returns o if it is a current or a past obstacle. Otherwise it returns earlier, the obstacle
// from a previous step of the same call, with its Err replaced by o.Err.
func (o Obstacle) Or(earlier Obstacle) Obstacle {
	if o.Exists() {
		return o
	}
	earlier.Err = o.Err
	return earlier
}

// Encountered returns the obstacle that w ran into during its wait. That is o, or the zero Obstacle
// if o was cleared before w began to wait. For a waiter that was passed over, o defaults to the
// obstacle at that time.
func (w *Waiter) Encountered(o Obstacle) Obstacle {
	if earlier := w.passedOver.Load(); earlier != nil {
		o = o.Or(*earlier)
	}

	if !o.Taken && o.Cleared.Before(w.calledAt) {
		return Obstacle{}
	}
	return o
}

// obstacleLocked returns the obstacle for the name's waiters.
func (r *record) obstacleLocked() Obstacle {
	switch {
	case r.hold != nil:
		return HeldBy(r.hold.value)
	case r.obstacle != nil:
		return *r.obstacle
	}
	return Obstacle{}
}

// nilIfZero returns o in the form that a record stores, which is nil for the zero Obstacle.
func nilIfZero(o Obstacle) *Obstacle {
	if o == (Obstacle{}) {
		return nil
	}
	return new(o)
}
