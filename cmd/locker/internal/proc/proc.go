// Package proc identifies and inspects local processes.
//
// The family of a command is all the descendants of this process, including adopted orphans. Where
// the system cannot list those, it is just the command's process group.
package proc

import (
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// Name returns an identifier for a local process that operators on any host can use: HOST:PID.
//
// A container may share its host's name but have its own PIDs, which refer to different processes
// on the host. In that case Name returns HOST/NAMESPACE:PID, and `lsns NAMESPACE` on the host lists
// the container's processes.
func Name(pid int) string {
	host, _ := os.Hostname()
	if namespace := foreignPIDNamespace(); namespace != "" {
		host += "/" + namespace
	}
	return fmt.Sprintf("%s:%d", host, pid)
}

// The initial namespaces have the same inode numbers on every Linux system.
const (
	hostPIDNamespace = "pid:[4026531836]"
	hostUTSNamespace = "uts:[4026531838]"
)

// foreignPIDNamespace returns the number of this process's PID namespace if the process is in a
// container that uses the host's hostname, and "" otherwise.
func foreignPIDNamespace() string {
	pidNamespace, err := os.Readlink("/proc/self/ns/pid")
	if err != nil || pidNamespace == hostPIDNamespace {
		return ""
	}

	// A container gets the host's hostname by sharing its UTS namespace or, under Docker, by using
	// host networking. The netdev_budget setting exists only in the host's network namespace.
	utsNamespace, _ := os.Readlink("/proc/self/ns/uts")
	_, err = os.Stat("/proc/sys/net/core/netdev_budget")
	hostNetworking := err == nil
	if utsNamespace != hostUTSNamespace && !hostNetworking {
		return ""
	}
	return strings.Trim(pidNamespace, "pid:[]")
}

// CallerOf takes the [Name] of a process and returns the Name of the `locker run` that started it,
// directly or indirectly. It returns "" if there is none, or if the process is on another host.
func CallerOf(name string) string {
	_, number, _ := strings.CutLast(name, ":")
	pid, err := strconv.Atoi(number)
	if err != nil || Name(pid) != name {
		return "" // not the name of a local process
	}

	// The guard starts the command, and the guard's parent is the `locker run`.
	childIsGuard := false
	for ancestor := range ancestors(pid) {
		if childIsGuard {
			return Name(ancestor)
		}
		arguments, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", ancestor)) // NUL-terminated
		childIsGuard = strings.Contains(string(arguments), "\x00"+GuardArg+"\x00")
	}
	return ""
}

// ancestors yields the PID and name of each ancestor of a process, starting with its parent. It
// yields nothing without /proc.
func ancestors(pid int) iter.Seq2[int, string] {
	return func(yield func(int, string) bool) {
		isAncestor := false // the walk starts at the process itself
		for pid > 0 {
			stat, ok := readStat(pid)
			if !ok {
				return
			}
			if isAncestor && !yield(pid, stat.name) {
				return
			}
			pid = stat.parent
			isAncestor = true
		}
	}
}

// A processStat holds the first fields of /proc/PID/stat.
type processStat struct {
	name   string
	state  string // one letter
	parent int
}

// readStat reads /proc/PID/stat. ok is false if the process is gone or there is no /proc.
func readStat(pid int) (stat processStat, ok bool) {
	data, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))

	// The format is "PID (NAME) STATE PARENT ...", and NAME may contain spaces and parentheses.
	_, text, _ := strings.Cut(string(data), "(")
	name, fields, found := strings.CutLast(text, ") ")
	if !found {
		return processStat{}, false
	}

	stat.name = name
	fmt.Sscan(fields, &stat.state, &stat.parent)
	return stat, true
}

// These hidden subcommands are only for `locker run` to invoke.
const (
	GuardArg = "guard-of-run"
	GateArg  = "gate-of-run"
)

// IsWatched reports whether watch(1) reads this program's output, possibly through a shell or sudo.
func IsWatched() bool {
	stdout, err := os.Readlink("/proc/self/fd/1")
	if err != nil {
		return false
	}

	for pid, name := range ancestors(os.Getpid()) {
		if name == "watch" {
			// The output may be redirected, so check that watch has the same pipe open.
			files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
			return slices.ContainsFunc(files, func(file string) bool {
				target, _ := os.Readlink(file)
				return target == stdout
			})
		}
	}
	return false
}
