package explore

import (
	"fmt"
	"regexp"
	"testing"
)

// stats summarizes what a process has explored.
type stats struct {
	cases, of int // the number of cases explored, and the number assigned
	histories int
	left      int // histories that were skipped because a case had more than -most
	broken    int // cases that violated a guarantee

	// Faults exempt calls and clients from some rules. These count the histories in which the rule
	// still applied to at least one of them, so that a growing exemption shows up in the output.
	outcomes int // checkOutcome
	leases   int // checkLeases
}

const statsFormat = "explored %d of %d cases: %d histories, %d skipped; " +
	"checked call outcomes in %d (%d%%) and leases after Close in %d (%d%%); %d cases broke a guarantee"

func (f stats) String() string {
	percent := func(n int) int { return 100 * n / max(f.histories, 1) }
	return fmt.Sprintf(statsFormat, f.cases, f.of, f.histories, f.left,
		f.outcomes, percent(f.outcomes), f.leases, percent(f.leases), f.broken)
}

func (f *stats) add(other stats) {
	f.cases += other.cases
	f.of += other.of
	f.histories += other.histories
	f.left += other.left
	f.broken += other.broken
	f.outcomes += other.outcomes
	f.leases += other.leases
}

// count adds a finished history.
func (f *stats) count(h *history) {
	f.histories++
	if h.outcomeChecked {
		f.outcomes++
	}
	if h.leasesChecked {
		f.leases++
	}
}

var statsLine = regexp.MustCompile(`explored \d+ of .*`)

// parseStats extracts the stats from a subprocess's output.
func parseStats(t *testing.T, output string) (f stats) {
	var percent int
	_, err := fmt.Sscanf(statsLine.FindString(output), statsFormat, &f.cases, &f.of, &f.histories, &f.left,
		&f.outcomes, &percent, &f.leases, &percent, &f.broken)
	if err != nil {
		t.Errorf("a subprocess did not print its summary: %v", err)
	}
	return f
}
