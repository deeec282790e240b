package simnet

import (
	"time"
)

// A fate is what happens to a message and, if it is a request, to its response.
type fate struct {
	there time.Duration // how long the message takes
	back  time.Duration // how long the response takes

	// See the fields of Faults with the same names.
	refused bool
	broken  bool
	lost    bool
	busy    bool

	reset time.Time // when the connection breaks if the response is lost
}

// fate randomly picks the fate of a message that is sent now.
func (l *Link) fate(message string) fate {
	if l.net.Arrive != nil {
		return fate{} // Arrive decides instead
	}

	now := time.Now()
	r := l.net.Rand(l.client, now.Sub(l.net.start), message)

	l.net.mu.Lock()
	faults := l.net.faults
	untilFaultsEnd := l.net.faultsEnd.Sub(now)
	l.net.mu.Unlock()

	oneIn := func(odds int) bool { return odds > 0 && r.IntN(odds) == 0 }
	strikes := func(odds int) bool { return untilFaultsEnd > 0 && oneIn(odds) }
	delay := func() time.Duration {
		d := l.latency + r.N(maxJitter)
		if strikes(faults.Late) {
			d += r.N(min(maxLate, untilFaultsEnd))
		}
		return d
	}

	// Reordering these random draws would change the history of every seed.
	return fate{
		there:   delay(),
		back:    delay(),
		refused: strikes(faults.Refused),
		broken:  strikes(faults.Broken),
		lost:    strikes(faults.Lost),
		busy:    oneIn(faults.Busy), // even after the faults end
		reset:   now.Add(min(lostLimit, untilFaultsEnd)),
	}
}
