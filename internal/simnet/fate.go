package simnet

import "time"

// A fate is what happens to a message and, if it is a request, to its response.
type fate struct {
	there, back                 time.Duration
	refused, broken, lost, busy bool
	reset                       time.Time // when the connection breaks if the response is lost
}

// fate randomly picks the fate of a message that is sent now.
func (l *Link) fate(message string) fate {
	if l.net.Arrive != nil {
		return fate{}
	}
	now := time.Now()
	r := l.net.Rand(l.client, now.Sub(l.net.start), message)
	l.net.mu.Lock()
	f, faultsEnd := l.net.faults, l.net.faultsEnd
	l.net.mu.Unlock()
	once := func(in int) bool { return in > 0 && now.Before(faultsEnd) && r.IntN(in) == 0 }
	delay := func() time.Duration {
		d := l.latency + time.Duration(r.Int64N(int64(time.Millisecond)))
		if once(f.Late) {
			d += time.Duration(r.Int64N(int64(min(maxLate, faultsEnd.Sub(now)))))
		}
		return d
	}
	return fate{
		there: delay(), back: delay(), refused: once(f.Refused), broken: once(f.Broken), lost: once(f.Lost), busy: f.Busy > 0 && r.IntN(f.Busy) == 0,
		reset: now.Add(min(lostLimit, faultsEnd.Sub(now))),
	}
}
