//go:build darwin || freebsd || openbsd || dragonfly

package proc

import (
	"fmt"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

const guardClock = unix.CLOCK_MONOTONIC

func Self() (string, error) { return os.Executable() }

// SetParentDeathSignal does nothing. The guard notices the end of `locker run` by itself.
func SetParentDeathSignal(*syscall.SysProcAttr, syscall.Signal) {}

func AdoptOrphans() error { return nil }

// AtWork reports whether a process works for a command that has ended: it is in the same process
// group.
func AtWork(group int) bool { return len(Group(group)) > 0 }

// Family returns the process group of the command. These systems do not tell which processes are
// descendants.
func Family(group int, _ []int) []int { return Group(group) }

// nameOf returns a name for a member of the family.
func nameOf(pid int) string { return fmt.Sprintf("process group %d", -pid) }

// AncestorsEnv returns nothing: these systems do not show the environment of other processes.
func AncestorsEnv(string) []string { return nil }

// Emptied names the file to which the output of the command would have gone if that is empty. It
// returns nothing for a file to which the shell appends, and for a pipe.
func Emptied() string {
	info, err := os.Stdout.Stat()
	flags, _ := unix.FcntlInt(1, unix.F_GETFL, 0)
	if err == nil && info.Mode().IsRegular() && info.Size() == 0 && flags&unix.O_APPEND == 0 {
		return "the file"
	}
	return ""
}
