package run

import (
	"os"
	"os/signal"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// A signal counts once this program has caught it, even if package signal has yet to deliver it.
func TestNotePendingSignals(t *testing.T) {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, unix.SIGTERM)
	defer signal.Stop(signals)

	// A thread that signals itself runs the handler before the system call returns.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	for range 100 {
		h := &held{signals: signals}
		require.NoError(t, unix.Tgkill(unix.Getpid(), unix.Gettid(), unix.SIGTERM))

		h.notePendingSignals()
		require.True(t, h.exitRequested)
	}
}
