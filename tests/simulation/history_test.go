package simulation

import (
	"fmt"
	"hash/fnv"
	"strings"
	"time"
)

// A history records the events of a run. The mutex of the struct that embeds it guards it.
type history struct {
	start          time.Time // constant during the run
	log            []string
	violations     []string // the log lines that report a violated guarantee
	firstViolation int      // the length of the log at the first violation

	exempted map[*exemption]int // how often each exemption has prevented a violation
}

// note adds a line to the history.
func (h *history) note(format string, args ...any) {
	timestamp := fmt.Sprintf("%8.4f  ", time.Since(h.start).Seconds())
	h.log = append(h.log, timestamp+fmt.Sprintf(format, args...))
}

// broken records a violation of a guarantee.
func (h *history) broken(format string, args ...any) {
	h.note("BROKEN: "+format, args...)
	if len(h.violations) == 0 {
		h.firstViolation = len(h.log)
	}
	h.violations = append(h.violations, h.log[len(h.log)-1])
}

// text returns the whole history.
func (h *history) text() string { return strings.Join(h.log, "\n") }

// excerpt returns up to the given number of lines, ending with the first violation.
func (h *history) excerpt(lines int) string {
	from := max(0, h.firstViolation-lines)
	return strings.Join(h.log[from:h.firstViolation], "\n")
}

// hash returns a fingerprint of the history.
func (h *history) hash() uint64 {
	sum := fnv.New64a()
	fmt.Fprint(sum, h.log)
	return sum.Sum64()
}
