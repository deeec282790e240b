package guarantees

import (
	"math"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// This test isn't parallel because it measures the memory of the whole process.
func TestMemoryOfHeldLocks(t *testing.T) {
	for kind, test := range map[string]struct {
		newQuit func() chan bool
		most    int64 // bytes per lock, including goroutine stacks
	}{
		"without quit":        {func() chan bool { return nil }, 2000},
		"with a quit channel": {func() chan bool { return make(chan bool) }, 7000},
	} {
		t.Run(kind, func(t *testing.T) {
			const locks, batch = 10_000, 500
			c := newClient(t, machines, 5, 60)
			names := make([]string, locks)
			quits := make([]chan bool, locks)
			for i := range names {
				names[i] = etcdtest.NewName()
				quits[i] = test.newQuit()
			}

			lock := func(from, to int) {
				for ; from < to; from += batch {
					var running sync.WaitGroup
					for i := from; i < from+batch; i++ {
						running.Go(func() {
							r := c.Lock(names[i], locker.DefaultValue, quits[i])
							assert.True(t, r.Held())
						})
					}
					running.Wait()
				}
			}

			lock(0, locks/2) // allocates what all locks share
			before := memory()
			lock(locks/2, locks)
			each := (memory() - before) / (locks / 2)
			runtime.KeepAlive(names)

			t.Logf("%d bytes per lock", each)
			require.Less(t, each, test.most)
		})
	}
}

// memory returns the bytes of heap and stack in use once the process is idle. The result is signed
// because a difference can be negative: the stacks that the runtime caches for finished goroutines
// vary by up to 3 MB, which is more than 5,000 locks without a quit channel add to the heap.
func memory() int64 {
	least := int64(math.MaxInt64)
	for range 10 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		least = min(least, int64(m.HeapAlloc+m.StackInuse))
		time.Sleep(20 * time.Millisecond)
	}
	return least
}
