package command

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// unlockTerminal unlocks the slave end of a pseudoterminal, and returns its path.
func unlockTerminal(t *testing.T, master int) string {
	require.NoError(t, unix.IoctlSetInt(master, unix.TIOCPTYGRANT, 0))
	require.NoError(t, unix.IoctlSetInt(master, unix.TIOCPTYUNLK, 0))

	var stat unix.Stat_t
	require.NoError(t, unix.Fstat(master, &stat))
	return fmt.Sprintf("/dev/ttys%03d", unix.Minor(uint64(stat.Rdev))) // both ends have one minor number
}
