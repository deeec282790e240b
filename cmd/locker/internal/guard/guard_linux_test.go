package guard

import (
	"os"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

var moved bool // the main goroutine ran on a thread other than the main thread

func TestMain(m *testing.M) {
	for range 8 {
		// Give the scheduler other work, so that it has every chance to move the main goroutine.
		go func() {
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

// The guard must start the command from its main thread, because the kernel kills the command when
// the thread that started it exits.
func TestGuard_Thread(t *testing.T) {
	require.False(t, moved)
}
