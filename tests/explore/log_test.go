package explore

import (
	"fmt"
	"strings"
	"time"
)

// A line is a log entry. It is formatted only if the history is printed.
type line struct {
	at     time.Duration // since the start of the history
	format string
	args   []any // must not be modified after the call to note
}

// note adds a line to the log.
func (h *history) note(format string, args ...any) {
	h.logging.Lock()
	defer h.logging.Unlock()
	h.log = append(h.log, line{at: time.Since(h.start), format: format, args: args})
}

// printed returns the formatted log.
func (h *history) printed() string {
	var all strings.Builder
	for _, l := range h.log {
		text := fmt.Sprintf(l.format, l.args...)
		fmt.Fprintf(&all, "%8.4f  %s\n", l.at.Seconds(), text)
	}
	return all.String()
}

// broken records a violation of a guarantee. It may be called with or without mu.
func (h *history) broken(format string, args ...any) {
	h.note("BROKEN: "+format, args...)

	h.logging.Lock()
	defer h.logging.Unlock()
	h.violations = append(h.violations, fmt.Sprintf(format, args...))
}
