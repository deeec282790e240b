// Package everyday is the gate for a healthy cluster and for everyday failures. It runs every call
// of the API (calls_test.go) with every client setup (setups_test.go) in every situation
// (situations_test.go), and holds them all to the same expectations (trial_test.go). There are no
// exemptions: if one combination fails, fix the library. On real etcd, every subcommand of the
// locker command (commands_test.go) goes through the same situations (invocation_test.go).
//
// TestVirtual runs the full matrix against an in-memory cluster in virtual time. TestReal runs each
// situation against three real etcd members. TestCosts compares the requests and logins of each
// call with testdata/costs.txt.
//
// The tests module uses the latest etcd client, which ignores grpc.WithBlock. To test with the
// oldest supported client, which honors it, compile the same files in the root module:
//
//	go test ./tests/everyday/*.go -run TestVirtual
package everyday

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"regexp"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/simnet"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

var (
	seed = flag.Uint64("seed", 1, "decides when each client connects and calls, and which setup a call uses on real etcd")
	full = flag.Bool("full", false, "on real etcd, run every call and command in every situation, with and without authentication")
	only = flag.String("commands", "", "on real etcd, run exactly the commands that match this `regexp`, to find the one that etcd complains about")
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
		for _, setup := range setups {
			if situation.passwordOnly && !setup.password {
				continue
			}
			for _, ttl := range ttls {
				t.Run(fmt.Sprintf("%s/%s/%v", situation.name, setup.name, ttl), func(t *testing.T) {
					t.Parallel()
					simnet.Run(t, func(t *testing.T) {
						w := newWorld(t, newVirtualCluster(t, situation), setup.password)
						w.duration, w.spread = ttl+time.Second, ttl/2 // covers every phase of the keepalive cycle
						var trials []*trial
						for _, call := range calls {
							trials = append(trials, &trial{world: w, call: call, setup: setup, ttl: ttl})
						}
						w.run(situation, trials)
					})
				})
			}
		}
	}
}

// TestReal runs every situation, and spreads the setups and TTLs over the calls. Without -full,
// each failure gets half of the calls, and only the setups with a password, the harder case.
func TestReal(t *testing.T) {
	binary := buildLocker(t)
	t.Run("every subcommand has a row", func(t *testing.T) { testEverySubcommandHasARow(t, binary) })

	var healthy, slow, others []func()
	for i, situation := range situations {
		for auth, password := range map[string]bool{"password": true, "anonymous": false} {
			run := func() {
				t.Run(situation.name+"/"+auth, func(t *testing.T) { runReal(t, binary, situation, password, uint64(i)) })
			}
			switch {
			case !password && (situation.passwordOnly || i > 0 && !*full):
			case situation.healthy:
				healthy = append(healthy, run)
			case situation.slow:
				slow = append(slow, run)
			default:
				others = append(others, run)
			}
		}
	}
	// A cluster on an overloaded machine isn't healthy, so most failures wait for their turn.
	runAll := func(runs []func()) { syncutil.ForEach(runs, 7, func(run func()) { run() }) }
	var background sync.WaitGroup
	background.Go(func() { runAll(slow) })
	runAll(healthy)
	runAll(others)
	background.Wait()
}

func runReal(t *testing.T, binary string, s situation, password bool, salt uint64) {
	w := newWorld(t, newRealCluster(t, s), password)
	w.duration, w.spread = ttls[0]+500*time.Millisecond, time.Second
	fitting := slices.DeleteFunc(slices.Clone(setups), func(s setup) bool { return s.password != password })
	var trials []*trial
	for i, n := range rand.New(rand.NewPCG(*seed, salt)).Perm(len(calls)) {
		if n < len(calls)/2 || s.healthy || *full {
			setup, ttl := fitting[n%len(fitting)], ttls[n/len(fitting)%len(ttls)]
			trials = append(trials, &trial{world: w, call: calls[i], setup: setup, ttl: ttl})
		}
	}
	w.run(s, trials, commandTrials(w, binary, s, salt)...)
}

// commandTrials selects the commands for a situation. Without -full, a failure gets a sixth of
// them, unless it leaves a member that accepts connections but cannot serve them: that is where a
// request that bypasses the library's failover hangs.
func commandTrials(w *world, binary string, s situation, salt uint64) (trials []participant) {
	all := *full || s.healthy || strings.Contains(s.name, "partitioned") || strings.Contains(s.name, "frozen")
	for i, n := range rand.New(rand.NewPCG(*seed, salt)).Perm(len(commands)) {
		if commands[i].subcommand() == "top" && runtime.GOOS != "linux" {
			continue // see openTerminal
		}
		t := &commandTrial{world: w, binary: binary, command: commands[i], stagger: time.Duration(len(trials)+1) * 50 * time.Millisecond}
		if *only == "" && (all || n < len(commands)/6) || *only != "" && regexp.MustCompile(*only).MatchString(t.String()) {
			trials = append(trials, t)
		}
	}
	return trials
}
