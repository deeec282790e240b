//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
)

// startedByWrapper reports whether a process group was started by sudo or by another guard. These
// wrappers give their command the terminal when it stops.
func startedByWrapper(group int) bool {
	cmdline, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", parentOf(group)))
	if err != nil {
		// Without /proc, only sudo can be recognized: it leads the session on the terminal that it
		// creates, and stays in the foreground until it hands that over.
		session, _ := unix.Getsid(0)
		return os.Getenv("SUDO_UID") != "" && terminal.ForegroundOf(terminal.Controlling()) == session
	}

	program, arguments, _ := strings.Cut(string(cmdline), "\x00")
	isSudo := strings.HasPrefix(filepath.Base(program), "sudo") // includes sudo-rs
	isGuard := strings.HasPrefix(arguments, proc.GuardArg+"\x00")
	return isSudo || isGuard
}

// parentOf returns the PID of a process's parent, or 0 if /proc doesn't list the process.
func parentOf(pid int) (parent int) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, text, _ := strings.Cut(string(status), "\nPPid:")
	fmt.Sscan(text, &parent)
	return parent
}
