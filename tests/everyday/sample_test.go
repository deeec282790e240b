package everyday

import (
	"runtime"
	"slices"
	"testing"
	"time"
)

// A realCell is a subtest of TestReal, which has its own cluster.
type realCell struct {
	situation    situation
	auth         auth
	salt         uint64 // gives each situation a different sample of the calls and commands
	skipCalls    bool
	skipCommands bool
}

// realCells returns the cells that the flags select. The slow failures come before the others.
func realCells() (healthy, failures []realCell) {
	var slow, others []realCell
	for i, s := range situations {
		for _, auth := range auths {
			exists := !s.virtualOnly && s.existsWith(auth)
			selected := *full || runsByDefault(s, auth)
			if !exists || !selected {
				continue
			}

			cell := realCell{situation: s, auth: auth, salt: uint64(i)}
			switch {
			case s.healthy:
				healthy = append(healthy, cell.onlyCalls())
				commandsByDefault := s.name == "healthy" && auth == password
				if *full || commandsByDefault {
					healthy = append(healthy, cell.onlyCommands())
				}
			case s.slow:
				slow = append(slow, cell)
			default:
				others = append(others, cell)
			}
		}
	}
	return healthy, append(slow, others...)
}

func (c realCell) onlyCalls() realCell {
	c.skipCommands = true
	return c
}

func (c realCell) onlyCommands() realCell {
	c.skipCalls = true
	return c
}

func (c realCell) name() string {
	name := c.situation.name + "/" + string(c.auth)
	if c.skipCalls {
		name += "+commands"
	}
	return name
}

func (c realCell) run(t *testing.T, binary string) {
	w := newWorld(t, newRealCluster(t, c.situation, c.auth), c.auth)
	w.duration = defaultTTL + 500*time.Millisecond
	w.spread = time.Second

	var trials []*trial
	if !c.skipCalls {
		trials = callTrials(w, c.situation, c.salt)
	}
	var invocations []participant
	if !c.skipCommands {
		invocations = commandTrials(w, binary, c.situation, c.salt)
	}

	w.run(c.situation, trials, invocations...)
}

// runsByDefault reports whether TestReal runs a combination even without -full. A failure gets its
// hardest case, which is usually a password, because the client has to log in.
func runsByDefault(s situation, a auth) bool {
	switch {
	case s.changesRoles:
		return a == certificate // the client must retry although it has no auth token to replace
	case s.name == "healthy":
		return a != certificate
	default:
		return a == password
	}
}

// callTrials selects the calls for a situation, and a setup and a TTL for each.
func callTrials(w *world, s situation, salt uint64) (trials []*trial) {
	fitting := slices.DeleteFunc(slices.Clone(setups), func(s setup) bool { return s.auth != w.auth })
	all := *full || s.healthy || *rows != ""

	for i, rank := range newRandom(salt).Perm(len(calls)) {
		sampled := all || rank < len(calls)/2
		if !sampled || !matches(*rows, calls[i].name) {
			continue
		}

		// Consecutive ranks cycle through every pair of a setup and a TTL.
		trials = append(trials, &trial{
			world: w,
			call:  calls[i],
			setup: fitting[rank%len(fitting)],
			ttl:   ttls[rank/len(fitting)%len(ttls)],
		})
	}
	return trials
}

// commandTrials selects the commands for a situation. Without -full, a failure gets a sixth of
// them, unless it needs all.
func commandTrials(w *world, binary string, s situation, salt uint64) (trials []participant) {
	const gap = 50 * time.Millisecond // between two starts; a healthy cluster gets twice as long
	all := *full || s.healthy || s.needsAllCommands() || *only != ""

	for i, rank := range newRandom(salt).Perm(len(commands)) {
		if commands[i].subcommand() == "top" && runtime.GOOS != "linux" {
			continue // see openTerminal
		}

		t := &commandTrial{
			world:   w,
			binary:  binary,
			command: commands[i],
			stagger: time.Duration(len(trials)+1) * gap,
		}
		if s.healthy {
			t.pace = 2 * t.stagger
		}

		sampled := all || rank < len(commands)/6
		if sampled && matches(*only, t.String()) {
			trials = append(trials, t)
		}
	}
	return trials
}
