package faults

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The client metrics that must not grow.
const (
	heap       = "KiB of heap"
	goroutines = "goroutines"
	files      = "open files"
)

// slack is how much each metric may grow in addition to 10%, because all of them fluctuate with
// what the client is doing.
var slack = map[string]int{heap: 1 << 10, goroutines: 16, files: 12}

// startupSamples is how many samples a client takes before it reaches a steady state.
const startupSamples = 2

// Without faults, no call may fail, no lock may be lost, and the clients' resource usage must not
// grow. Run with -for 1h to find slow leaks. Leaks in etcd are checked once the clients are idle.
func TestGrowth(t *testing.T) {
	c := &campaign{t: t, measure: true}
	c.start()
	time.Sleep(*length)
	c.finish()

	c.check()
	for _, p := range c.all {
		var samples []map[string]int
		for _, r := range p.records {
			if r.Kind == measured {
				samples = append(samples, r.Metrics)
			}
		}

		require.Greater(t, len(samples), 6)
		t.Logf("at the start %v, at the end %v", samples[startupSamples], samples[len(samples)-2])
		for _, growth := range grown(samples) {
			t.Error(growth)
		}
	}
}

// grown describes each metric whose median grew too much between the first and last third of the
// samples, not counting those taken during startup.
func grown(samples []map[string]int) (all []string) {
	steady := samples[startupSamples:]
	third := len(steady) / 3

	for metric := range steady[0] {
		first := median(steady[:third], metric)
		last := median(steady[len(steady)-third:], metric)
		tolerance := first/10 + slack[metric]
		if last > first+tolerance {
			all = append(all, fmt.Sprintf("%s grew from %d to %d", metric, first, last))
		}
	}
	return all
}

func median(samples []map[string]int, metric string) int {
	var values []int
	for _, s := range samples {
		values = append(values, s[metric])
	}
	slices.Sort(values)
	return values[len(values)/2]
}
