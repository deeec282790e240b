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
	h.log = append(h.log, line{time.Since(h.start), format, args})
}

// printed returns the formatted log.
func (h *history) printed() string {
	var all strings.Builder
	for _, l := range h.log {
		fmt.Fprintf(&all, "%8.4f  "+l.format+"\n", append([]any{l.at.Seconds()}, l.args...)...)
	}
	return all.String()
}
