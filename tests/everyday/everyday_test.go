// Package everyday is the gate for a healthy cluster and for everyday failures. It runs every call
// of the API (calls_test.go) with every client setup (setups_test.go) in every situation
// (situations_test.go), and holds them all to the same expectations (trial_test.go). There are no
// exemptions: if one combination fails, fix the library. On real etcd, every subcommand of the
// locker command (commands_test.go) goes through the same situations (invocation_test.go).
//
// TestVirtual runs the matrix against an in-memory cluster in virtual time. TestReal runs each
// situation against three real etcd members. TestCosts compares the requests and logins of each
// call with testdata/costs.txt. The tests in load_test.go, startup_test.go and dns_test.go add the
// situations that need a crowd of clients, or a measurement.
//
// With -overlay "$(go run -C tests ./replay)", as in CI, a cell of TestVirtual has the same history
// in every run with the same -seed. TestReplay checks that.
package everyday

import (
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"regexp"
	"runtime/debug"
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

const (
	defaultTTL     = 5 * time.Second
	recommendedTTL = 15 * time.Second
)

// ttls are the TTLs of the matrix.
var ttls = []time.Duration{defaultTTL, recommendedTTL}

func TestMain(m *testing.M) {
	etcd.IgnoreSuspension()
	debug.SetGCPercent(400) // the matrix creates thousands of short-lived clients

	slog.SetLogLoggerLevel(slog.LevelError) // the clients warn about every injected failure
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
	w.duration = ttl + time.Second
	w.spread = ttl / 2 // covers every phase of the keepalive cycle

	var trials []*trial
	for _, call := range calls {
		if matches(*rows, call.name) {
			trials = append(trials, &trial{world: w, call: call, setup: setup, ttl: ttl})
		}
	}
	w.run(situation, trials)
}

// matches reports whether a flag's regular expression selects a name. An empty one selects all.
func matches(pattern, name string) bool { return regexp.MustCompile(pattern).MatchString(name) }

// TestReal runs every situation, and spreads the setups and TTLs over the calls. Without -full,
// each failure gets half of the calls, and only one way to authenticate (see [runsByDefault]); the
// commands skip the distant cluster.
func TestReal(t *testing.T) {
	binary := buildLocker(t)
	t.Run("every subcommand has a row", func(t *testing.T) { testEverySubcommandHasARow(t, binary) })

	var allCommands sync.Mutex // held by the failure that runs every command, which takes a full core
	runAll := func(cells []realCell, parallel int) {
		syncutil.ForEach(cells, parallel, func(c realCell) {
			if c.situation.needsAllCommands() {
				allCommands.Lock()
				defer allCommands.Unlock()
			}
			t.Run(c.name(), func(t *testing.T) { c.run(t, binary) })
		})
	}

	// A cluster on an overloaded machine isn't healthy, so each healthy one runs alone. If a member
	// stalls, its clients fail over, and it logs warnings about the requests that they abandon.
	healthy, failures := realCells()
	runAll(healthy, 1)

	// More clusters would saturate two cores, which adds overload to every failure.
	clusters := 3
	if *full {
		clusters = 2 // each one gets several times as many trials
	}
	runAll(failures, clusters)
}

// newRandom returns a random source that depends only on -seed and the salt.
func newRandom(salt uint64) *rand.Rand { return rand.New(rand.NewPCG(*seed, salt)) }
