// Package everyday is the gate for a healthy cluster and for everyday failures. It runs every call
// of the API (calls_test.go) with every client setup (setups_test.go) in every situation
// (situations_test.go), and holds them all to the same expectations (trial_test.go). There are no
// exemptions: if one combination fails, fix the library. On real etcd, every subcommand of the
// locker command (commands_test.go) goes through the same situations (invocation_test.go).
//
// TestVirtual runs the matrix against an in-memory cluster in virtual time. TestReal runs each
// situation against three real etcd members. TestCosts compares the requests and logins of each
// call with testdata/costs.txt. The tests in load_test.go and dns_test.go add the situations that
// need a crowd of clients, or a measurement.
//
// The tests module uses the latest etcd client, which ignores grpc.WithBlock. To test with the
// oldest supported client, which honors it, compile the same files in the root module:
//
//	go test ./tests/everyday/*.go -run TestVirtual
//
// With -overlay "$(go run -C tests ./replay)", as in CI, a cell of TestVirtual has the same history
// in every run with the same -seed. TestReplay checks that.
package everyday

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"regexp"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/simnet"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

var (
	seed = flag.Uint64("seed", 1, "random seed that determines when each client connects and calls, and which setup a call uses on real etcd")
	full = flag.Bool("full", false, "on real etcd, run every call and command in every situation, with a password, with a certificate and without authentication")
	only = flag.String("commands", "", "on real etcd, run exactly the commands that match this `regexp`, to find the one that etcd complains about")
	rows = flag.String("calls", "", "run exactly the calls that match this `regexp`, in every situation")
)

// ttls are the default TTL and the recommended one.
var ttls = []time.Duration{5 * time.Second, 15 * time.Second}

func TestMain(m *testing.M) {
	etcd.IgnoreSuspension()
	debug.SetGCPercent(400) // the matrix creates thousands of short-lived clients
	etcdtest.Main(m)
}

func TestVirtual(t *testing.T) {
	for _, situation := range situations {
		for _, setup := range virtualSetups(situation) {
			for _, ttl := range ttls {
				t.Run(fmt.Sprintf("%s/%s/%v", situation.name, setup.name, ttl), func(t *testing.T) {
					t.Parallel()
					simnet.Replay(t.Name(), *seed, func() {
						simnet.Run(t, func(t *testing.T) { testCell(t, situation, setup, ttl) })
					})
				})
			}
		}
	}
}

func testCell(t *testing.T, situation situation, setup setup, ttl time.Duration) {
	w := newWorld(t, newVirtualCluster(t, situation), setup.auth)
	w.duration, w.spread = ttl+time.Second, ttl/2 // covers every phase of the keepalive cycle
	var trials []*trial
	for _, call := range calls {
		if regexp.MustCompile(*rows).MatchString(call.name) {
			trials = append(trials, &trial{world: w, call: call, setup: setup, ttl: ttl})
		}
	}
	w.run(situation, trials)
}

// TestReal runs every situation, and spreads the setups and TTLs over the calls. Without -full,
// each failure gets half of the calls, and only one way to authenticate (see [runsByDefault]); the
// commands skip the distant cluster.
func TestReal(t *testing.T) {
	binary := buildLocker(t)
	t.Run("every subcommand has a row", func(t *testing.T) { testEverySubcommandHasARow(t, binary) })

	var healthy, healthyCommands, slow, others []func()
	var allCommands sync.Mutex // held by the failure that runs every command, which takes a full core
	for i, situation := range situations {
		for _, auth := range auths {
			run := func(part string, calls, commands bool) func() {
				return func() {
					t.Run(situation.name+"/"+string(auth)+part, func(t *testing.T) {
						w := newWorld(t, newRealCluster(t, situation, auth), auth)
						w.duration, w.spread = ttls[0]+500*time.Millisecond, time.Second
						var trials []*trial
						var invocations []participant
						if calls {
							trials = callTrials(w, situation, uint64(i))
						}
						if commands {
							invocations = commandTrials(w, binary, situation, uint64(i))
						}
						w.run(situation, trials, invocations...)
					})
				}
			}
			switch {
			case situation.virtualOnly, !situation.existsWith(auth), !*full && !runsByDefault(situation, auth):
			case situation.healthy:
				healthy = append(healthy, run("", true, false))
				if auth == password && i == 0 || *full {
					healthyCommands = append(healthyCommands, run("+commands", false, true))
				}
			case situation.needsAllCommands():
				others = append(others, func() {
					allCommands.Lock()
					defer allCommands.Unlock()
					run("", true, true)()
				})
			case situation.slow:
				slow = append(slow, run("", true, true))
			default:
				others = append(others, run("", true, true))
			}
		}
	}
	// A cluster on an overloaded machine isn't healthy, so the failures wait for their turn, and so
	// do the processes of the commands.
	runAll := func(runs []func(), limit int) { syncutil.ForEach(runs, limit, func(run func()) { run() }) }
	runAll(healthy, 3)
	runAll(healthyCommands, 1)
	// More clusters would saturate two cores, which adds overload to every failure.
	failures := 3
	if *full { // each cluster gets several times as many trials
		failures = 2
	}
	runAll(append(slow, others...), failures)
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
	for i, n := range rand.New(rand.NewPCG(*seed, salt)).Perm(len(calls)) {
		if (*rows != "" || n < len(calls)/2 || s.healthy || *full) && regexp.MustCompile(*rows).MatchString(calls[i].name) {
			setup, ttl := fitting[n%len(fitting)], ttls[n/len(fitting)%len(ttls)]
			trials = append(trials, &trial{world: w, call: calls[i], setup: setup, ttl: ttl})
		}
	}
	return trials
}

// commandTrials selects the commands for a situation. Without -full, a failure gets a sixth of
// them, unless it needs all.
func commandTrials(w *world, binary string, s situation, salt uint64) (trials []participant) {
	all := *full || s.healthy || s.needsAllCommands()
	for i, n := range rand.New(rand.NewPCG(*seed, salt)).Perm(len(commands)) {
		if commands[i].subcommand() == "top" && runtime.GOOS != "linux" {
			continue // see openTerminal
		}
		t := &commandTrial{world: w, binary: binary, command: commands[i], stagger: time.Duration(len(trials)+1) * 50 * time.Millisecond}
		if s.healthy {
			t.pace = 2 * t.stagger
		}
		if *only == "" && (all || n < len(commands)/6) || *only != "" && regexp.MustCompile(*only).MatchString(t.String()) {
			trials = append(trials, t)
		}
	}
	return trials
}
