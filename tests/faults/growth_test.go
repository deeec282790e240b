package faults

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The figures of a client that must not grow.
const (
	heap       = "KiB of heap"
	goroutines = "goroutines"
	files      = "open files"
)

// slack is how much a figure may grow beside a tenth. All of them go up and down with what the
// client does at the moment.
var slack = map[string]int{heap: 1 << 10, goroutines: 16, files: 12}

// Without faults no call fails, no lock is lost, and the clients do not need more and more. An hour
// shows what leaks slowly. What they leave in etcd is counted when they are idle.
func TestGrowth(t *testing.T) {
	c := newCampaign(t, true)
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
		t.Logf("at the start %v, at the end %v", samples[2], samples[len(samples)-2])
		for _, grown := range grown(samples) {
			t.Error(grown)
		}
	}
}

// grown compares the first third of the samples with the last one. It leaves out the first two,
// which see the start.
func grown(samples []map[string]int) (all []string) {
	steady := samples[2:]
	third := len(steady) / 3
	for metric := range steady[0] {
		first, last := median(steady[:third], metric), median(steady[len(steady)-third:], metric)
		if last > first+first/10+slack[metric] {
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
