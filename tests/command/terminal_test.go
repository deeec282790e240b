package command

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// newTerminal returns both ends of a pseudoterminal.
func newTerminal(t *testing.T) (master, slave *os.File) {
	t.Helper()
	master, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)

	path := unlockTerminal(t, int(master.Fd()))
	slave, err = os.OpenFile(path, os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)
	return master, slave
}

// launchOn starts a program in a new session, with slave as its controlling terminal.
func launchOn(t *testing.T, master, slave *os.File, argv ...string) *process {
	t.Helper()
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = slave, slave, slave
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}

	p := launch(t, cmd, machines)
	p.output.read(master)
	slave.Close()
	return p
}

// onScreen runs `locker` on a terminal, and returns its output.
func onScreen(t *testing.T, args ...string) string {
	t.Helper()
	master, slave := newTerminal(t)
	p := launchOn(t, master, slave, append([]string{program}, args...)...)
	p.status(t)
	return strings.ReplaceAll(p.all(t), "\r", "")
}
