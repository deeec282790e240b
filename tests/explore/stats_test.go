package explore

import (
	"fmt"
	"regexp"
	"testing"
)

// stats summarizes what a process has explored.
type stats struct {
	cases     int // cases explored
	assigned  int // cases assigned, including those that -within left no time for
	histories int
	skipped   int // histories that were skipped because a case had more than -most
	broken    int // cases that violated a guarantee

	// Faults exempt calls and clients from some rules. These count the histories in which the rule
	// still applied to at least one of them, so that a growing exemption shows up in the output.
	outcomes int // checkOutcomeLocked
	leases   int // checkLeases
}

const statsFormat = "explored %d of %d cases: %d histories, %d skipped; " +
	"checked call outcomes in %d (%d%%) and leases after Close in %d (%d%%); %d cases broke a guarantee"

func (s stats) String() string {
	percent := func(n int) int { return 100 * n / max(s.histories, 1) }
	return fmt.Sprintf(statsFormat, s.cases, s.assigned, s.histories, s.skipped,
		s.outcomes, percent(s.outcomes), s.leases, percent(s.leases), s.broken)
}

func (s *stats) add(other stats) {
	s.cases += other.cases
	s.assigned += other.assigned
	s.histories += other.histories
	s.skipped += other.skipped
	s.broken += other.broken
	s.outcomes += other.outcomes
	s.leases += other.leases
}

// count adds a finished history.
func (s *stats) count(h *history) {
	s.histories++
	if h.outcomeChecked {
		s.outcomes++
	}
	if h.leasesChecked {
		s.leases++
	}
}

var statsLine = regexp.MustCompile(`explored \d+ of .*`)

// parseStats extracts the stats from a subprocess's output.
func parseStats(t *testing.T, output string) (s stats) {
	var percent int
	_, err := fmt.Sscanf(statsLine.FindString(output), statsFormat, &s.cases, &s.assigned, &s.histories, &s.skipped,
		&s.outcomes, &percent, &s.leases, &percent, &s.broken)
	if err != nil {
		t.Errorf("a subprocess did not print its summary: %v", err)
	}
	return s
}
