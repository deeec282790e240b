//go:build darwin || freebsd || openbsd || dragonfly

package main

import (
	"fmt"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	guardClock               = unix.CLOCK_MONOTONIC
	getSettings, setSettings = unix.TIOCGETA, unix.TIOCSETA // of a terminal
)

func self() (string, error) { return os.Executable() }

// atEndOfParent does nothing. The guard notices the end of `locker run` by itself.
func atEndOfParent(*syscall.SysProcAttr, syscall.Signal) {}

func adoptOrphans() error { return nil }

// atWork reports whether a process works for a command that has ended: it is in the same process
// group.
func atWork(group int) bool { return len(processGroup(group)) > 0 }

// family returns the process group of the command. These systems do not tell which processes are
// descendants.
func family(group int, _ []int) []int { return processGroup(group) }

// nameOf returns a name for a member of the family.
func nameOf(pid int) string { return fmt.Sprintf("process group %d", -pid) }

// heldByAncestors returns nothing: these systems do not show the environment of other processes.
func heldByAncestors(string) []string { return nil }

// emptied names the file to which the output of the command would have gone if that is empty. It
// returns nothing for a file to which the shell appends, and for a pipe.
func emptied() string {
	info, err := os.Stdout.Stat()
	flags, _ := unix.FcntlInt(1, unix.F_GETFL, 0)
	if err == nil && info.Mode().IsRegular() && info.Size() == 0 && flags&unix.O_APPEND == 0 {
		return "the file"
	}
	return ""
}
