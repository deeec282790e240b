package guard

import (
	"os"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

var moved bool // the first goroutine has run on another thread than the first

func TestMain(m *testing.M) {
	for range 8 {
		go func() { // one that the scheduler can put into the first goroutine's place, as often as it likes
			for range 1000 {
				runtime.Gosched()
			}
		}()
	}
	for range 1000 {
		runtime.Gosched()
		moved = moved || unix.Gettid() != unix.Getpid()
	}
	os.Exit(m.Run())
}

// The guard starts the command on its first thread. When that ends, the kernel kills the command.
func TestGuard_Thread(t *testing.T) {
	require.False(t, moved)
}
