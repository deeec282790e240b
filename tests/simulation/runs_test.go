package simulation

import (
	"flag"
	"fmt"
	"iter"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/pprof"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/simnet"
	"github.com/PumpkinSeed/locker/tests/processes"
)

var (
	firstSeed     = flag.Uint64("seed", 1, "first seed to simulate")
	seeds         = flag.Uint64("seeds", 0, "number of seeds to simulate; 0 means 20, or 1 if -seed is set")
	firstSchedule = flag.Uint64("schedule", 0, "first schedule, which decides the order of a seed's simultaneous events")
	schedules     = flag.Uint64("schedules", 1, "number of schedules to try for each seed")
	printHistory  = flag.Bool("history", false, "print the history of each run")
	replays       = flag.Uint64("replays", 4, "number of seeds that TestReplay runs twice")
)

// A run identifies one simulation. The seed decides the scenario: what the clients do, and which
// faults they meet. With the overlay, the seed and the schedule together decide everything else.
type run struct {
	test           string // the name of the test function
	seed, schedule uint64
}

// runs returns this process's share of the runs that the flags select. It uses every nth seed.
func runs(t *testing.T, n uint64) iter.Seq[run] {
	end := *firstSeed + seedCount()
	return func(yield func(run) bool) {
		var number uint64
		for seed := *firstSeed; seed < end; seed += n {
			for i := range *schedules {
				number++
				if !processes.Mine(number) {
					continue
				}
				if !yield(run{test: t.Name(), seed: seed, schedule: *firstSchedule + i}) {
					return
				}
			}
		}
	}
}

// seedCount returns the value of -seeds, or its default.
func seedCount() uint64 {
	switch {
	case *seeds != 0:
		return *seeds
	case *firstSeed != 1:
		return 1
	default:
		return 20
	}
}

// flags returns the flags that select the run, including those that change its scenario.
func (r run) flags() []string {
	args := []string{fmt.Sprint("-seed=", r.seed), "-seeds=1", fmt.Sprint("-schedule=", r.schedule)}
	for _, name := range []string{"login", "detach", "rw"} {
		if flag.Lookup(name).Value.String() == "true" {
			args = append(args, "-"+name)
		}
	}
	return args
}

// command returns the shell command that repeats the run.
func (r run) command() string {
	overlay := "go run -C tests ./replay"
	if delayed {
		overlay += " -delays"
	}
	flags := strings.Join(r.flags(), " ")
	return fmt.Sprintf(`go test -C tests -overlay "$(%s)" ./simulation -run %s %s`, overlay, r.test, flags)
}

// bubble calls simulate in virtual time. A leaked goroutine makes synctest panic, which counts as a
// violation. Any other panic crashes the process, and the goroutine's label then names the run.
func (r run) bubble(t *testing.T, h *history, simulate func()) {
	defer func() {
		if p := recover(); p != nil {
			h.broken("panic: %v", p)
		}
	}()

	labels := pprof.Labels("run", strings.Join(r.flags(), " "))
	pprof.SetGoroutineLabels(pprof.WithLabels(t.Context(), labels))

	simnet.Replay(fmt.Sprint(r.seed), r.schedule, func() {
		synctest.Test(t, func(*testing.T) {
			h.start = time.Now()
			simulate()
		})
	})
}

// report fails the test if the run violated a guarantee, and saves its history. scenario describes
// what the seed chose.
func (r run) report(t *testing.T, h *history, scenario string) {
	t.Helper()
	if *printHistory {
		t.Logf("the history of seed %d, with hash %x:\n%s", r.seed, h.hash(), h.text())
	}
	if len(h.violations) == 0 {
		return
	}

	lines := 300
	if t.Failed() { // one long excerpt is enough
		lines = 20
	}
	advice := "To replay it:"
	if !simnet.Repeatable() {
		advice = "This run can't be replayed without the overlay. To search for one that can, add -schedules=100 to:"
	}

	path := filepath.Join(os.TempDir(), fmt.Sprintf("locker-%s-%d-%x.log", r.test, r.seed, h.hash()))
	contents := fmt.Appendf(nil, "%s\n%s\n\n%s\n", r.command(), scenario, h.text())
	assert.NoError(t, os.WriteFile(path, contents, 0o644))

	t.Errorf("seed %d violates a guarantee:\n%s\n\n%s\n\nPreceding history:\n%s\n\nThe whole history is in %s\n%s\n\t%s",
		r.seed, strings.Join(h.violations, "\n"), scenario, h.excerpt(lines), path, advice, r.command())
}

// replayed is like synctest.Test, but repeatable with the overlay, for a test that takes no seed.
func replayed(t *testing.T, test func(*testing.T)) {
	simnet.Replay(t.Name(), *firstSchedule, func() { synctest.Test(t, test) })
}

// A run has the same history in this process, after other runs, as in a new process that collects
// garbage far more often. Another schedule gives it another history.
func TestReplay(t *testing.T) {
	if !simnet.Repeatable() {
		t.Skip("needs the overlay from tests/replay")
	}
	if processes.Run(t) != nil {
		return
	}

	tests := map[string]func(run) *history{
		"TestSimulation": func(r run) *history { return &simulate(t, r).history },
		"TestJobs":       func(r run) *history { return &simulateJobs(t, r).history },
		"TestResizes":    func(r run) *history { return &simulateResizes(t, r).history },
	}
	for test, simulate := range tests {
		for i := range *replays {
			unusedSeed := test != "TestSimulation" && i%10 != 0
			if !processes.Mine(i) || unusedSeed {
				continue
			}

			r := run{test: test, seed: *firstSeed + i, schedule: *firstSchedule}
			hash := simulate(r).hash()
			output := r.inNewProcess(t)
			same := strings.Contains(output, fmt.Sprintf("with hash %x:", hash))
			assert.True(t, same, "the history differs: %s", r.command())

			if i == 0 {
				r.schedule++
				rescheduled := simulate(r).hash()
				require.NotEqual(t, hash, rescheduled, "the schedule has no effect: %s", r.command())
			}
		}
	}
}

// The overlay changes how maps hash their keys, and the runtime has separate code for several types
// of key. A map loses entries if that code disagrees with the code that makes it grow.
func TestReplay_Maps(t *testing.T) {
	replayed(t, func(t *testing.T) {
		testMap(t, func(i int) *int { return &i })
		testMap(t, func(int) chan int { return make(chan int) })
		testMap(t, func(i int) error { return fmt.Errorf("%d", i) })
		testMap(t, func(i int) int32 { return int32(i) })
		testMap(t, func(i int) int64 { return int64(i) })
		testMap(t, func(i int) string { return fmt.Sprint(i) })
	})
}

// testMap fills a map with new keys, and then finds and deletes each of them.
func testMap[K comparable](t *testing.T, newKey func(int) K) {
	m := map[K]bool{}
	keys := make([]K, 100)
	for i := range keys {
		keys[i] = newKey(i)
		m[keys[i]] = true
	}

	found := 0
	for _, key := range keys {
		if m[key] {
			found++
		}
		delete(m, key)
	}
	assert.Equal(t, len(keys), found, "entries found in a %T", m)
	assert.Zero(t, len(m), "entries left in a %T", m)
}

// inNewProcess repeats the run in a new process that collects garbage often. It returns the output,
// which includes the history.
func (r run) inNewProcess(t *testing.T) string {
	args := append(r.flags(), "-test.run=^"+r.test+"$", "-test.v", "-history", "-part=0/1")
	cmd := exec.CommandContext(t.Context(), os.Args[0], args...)
	cmd.Env = append(os.Environ(), "GOGC=50")
	output, _ := cmd.Output() // the other tests report violations
	return string(output)
}
