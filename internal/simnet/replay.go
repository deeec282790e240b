package simnet

import (
	"fmt"
	"hash/fnv"
	"runtime"
	"sync"
)

// seedNextBubble is set by the overlay that tests/replay generates, and is nil without it.
var seedNextBubble func(seed uint64)

// replaying is held during Replay, because the patched runtime replays one bubble at a time.
var replaying sync.Mutex

// Repeatable reports whether the test was built with the overlay that tests/replay generates.
func Repeatable() bool { return seedNextBubble != nil }

// Replay calls run, which must start one [testing/synctest] bubble from the calling goroutine.
//
// If the test is [Repeatable], the name and the schedule number determine the order of the bubble's
// goroutines, selects, timers and maps, and all its random numbers. Otherwise they have no effect.
func Replay(name string, schedule uint64, run func()) {
	if !Repeatable() {
		run()
		return
	}

	replaying.Lock()
	defer replaying.Unlock()
	procs := runtime.GOMAXPROCS(1) // the patched scheduler relies on this to guard its state
	defer runtime.GOMAXPROCS(procs)

	seed := fnv.New64a()
	fmt.Fprintln(seed, name, schedule)
	seedNextBubble(seed.Sum64())
	run()
}
