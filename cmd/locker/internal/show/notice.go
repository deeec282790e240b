package show

import (
	"fmt"
	"os"
	"time"
)

// Notice writes a line to standard error. It does not wait for long, because a terminal may be
// stopped, and a pipe full.
func Notice(format string, args ...any) {
	written := make(chan struct{})
	go func() {
		defer close(written)
		fmt.Fprintf(os.Stderr, "locker: "+format+"\n", args...)
	}()
	select {
	case <-written:
	case <-time.After(500 * time.Millisecond):
	}
}
