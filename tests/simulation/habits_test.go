package simulation

import (
	"flag"
	"math"
	"time"
)

var (
	everyLogin  = flag.Bool("login", false, "enable authentication in every seed")
	everyDetach = flag.Bool("detach", false, "make the clients detach locks and call Contended in every seed")
)

// everyRW makes the clients use the read-write lock in every seed, except those in which all calls
// use the semaphore:
//
//	go test -C tests ./simulation -seeds 1000 -rw
var everyRW = flag.Bool("rw", false, "make the clients use a read-write lock in every seed")

// habits are the settings that apply to a whole simulation. They vary by seed, so that some seeds
// cover rare combinations.
type habits struct {
	clients    int // the number of concurrent clients
	ttl        time.Duration
	names      int  // the number of locks
	login      bool // the clients have a password, and the storm may enable authentication
	restore    bool // the cluster is restored from backups
	gentle     bool // the etcd leader is paused and replaced during the calm
	lagging    bool // members keep lagging during the calm
	busy       int  // etcd rejects one request in this many, even during the calm; 0 means none
	hasty      bool // everyone wants one lock, and one distant client waits only briefly
	slots      int  // the size of the semaphore that half of the calls use; 0 means none
	rw         bool // half of the remaining calls use a read-write lock
	deaf       bool // all calls use the semaphore, and the storm does nothing but lose responses
	detaches   bool // some holders detach their locks, and any client extends and releases them
	yields     bool // some holders keep their locks until Contended is closed
	duplicates int  // in the storm, etcd applies one write in this many after its retry; 0 means none
	merges     bool // the clients merge every group commit, as they otherwise do only under heavy load
}

// traits describe how a client uses locks.
type traits struct {
	users    int           // the number of goroutines
	tries    int           // one attempt in this many is a try-lock
	steady   bool          // the client's connection is never frozen or deafened
	together bool          // all users request the same lock at the same moment, like cron jobs
	latency  time.Duration // the one-way latency of a message
	pause    time.Duration // the longest pause between two operations
	patience time.Duration // the longest wait for a lock
	term     time.Duration // the longest time a lock is held, except that one in ten is held longer
}

// traitsOf returns the random traits of client i.
func (s *simulation) traitsOf(i int) traits {
	if s.net.Rand("alike").IntN(2) == 0 && !s.hasty { // all clients have the same traits
		i = 0
	}
	r := s.net.Rand("traits", i)
	if s.hasty {
		t := traits{users: 4, tries: math.MaxInt, steady: true, pause: 10 * time.Millisecond, patience: 20 * time.Second, term: 20 * time.Millisecond}
		if i == 0 { // this client may give up waiting before a response can arrive
			t.latency = pick(r, 5*time.Millisecond, 30*time.Millisecond)
			t.patience, t.term = t.latency*time.Duration(4+r.IntN(40)), time.Millisecond
		}
		return t
	}
	// Some users wait for a slot while others in the same client try to get one without waiting.
	if s.deaf {
		return traits{users: 4, tries: 2, steady: true, together: true, latency: pick(r, 0, 5*time.Millisecond), pause: 500 * time.Millisecond, patience: 20 * time.Second, term: 20 * time.Millisecond}
	}
	if r.IntN(6) == 0 { // some users give up just as another one releases the lock
		return traits{users: 4, tries: math.MaxInt, steady: true, together: true, latency: 30 * time.Millisecond, pause: 4 * time.Second, patience: 400 * time.Millisecond, term: 50 * time.Millisecond}
	}
	return traits{
		users: 1 + r.IntN(4), tries: 1 + r.IntN(4), steady: r.IntN(2) == 0, latency: pick(r, 0, 0, 0, 5*time.Millisecond, 30*time.Millisecond),
		pause:    pick(r, 50*time.Millisecond, 500*time.Millisecond, 5*time.Second),
		patience: pick(r, 50*time.Millisecond, 2*time.Second, 20*time.Second),
		term:     pick(r, 2*time.Millisecond, 50*time.Millisecond, time.Second),
	}
}
