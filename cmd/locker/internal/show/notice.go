package show

import (
	"fmt"
	"os"
	"time"
)

// Notice writes a line to standard error. It waits only briefly, because the write can block on a
// stopped terminal or a full pipe.
func Notice(format string, args ...any) {
	const maxWait = 500 * time.Millisecond

	written := make(chan struct{})
	go func() {
		defer close(written)
		fmt.Fprintf(os.Stderr, "locker: "+format+"\n", args...)
	}()

	select {
	case <-written:
	case <-time.After(maxWait):
	}
}
