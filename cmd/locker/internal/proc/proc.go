// Package proc identifies and inspects local processes.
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
// container that uses the host's hostname, and "" otherwise. A container gets that hostname by
// sharing the host's UTS namespace or, under Docker, by using host networking.
func foreignPIDNamespace() string {
	pids, err := os.Readlink("/proc/self/ns/pid")
	if err != nil || pids == hostPIDNamespace {
		return ""
	}
	name, _ := os.Readlink("/proc/self/ns/uts")
	// This setting exists only in the host's network namespace.
	_, err = os.Stat("/proc/sys/net/core/netdev_budget")
	if name != hostUTSNamespace && err != nil {
		return ""
	}
	return strings.Trim(pids, "pid:[]")
}

// CallerOf takes the [Name] of a process and returns the Name of the `locker run` that started it,
// directly or indirectly. It returns "" if there is none, or if the process is on another host.
func CallerOf(name string) string {
	pid, err := strconv.Atoi(name[strings.LastIndex(name, ":")+1:])
	if err != nil || Name(pid) != name {
		return ""
	}
	guarded := false
	for pid := range ancestors(pid) {
		if guarded {
			return Name(pid)
		}
		arguments, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
		// The guard starts the command, and the guard's parent is the `locker run`.
		guarded = strings.Contains(string(arguments), "\x00"+GuardArg+"\x00")
	}
	return ""
}

// ancestors yields the PID and name of each ancestor of a process. It yields nothing without /proc.
func ancestors(pid int) iter.Seq2[int, string] {
	return func(yield func(int, string) bool) {
		for first := true; pid > 0; first = false {
			stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
			_, text, _ := strings.Cut(string(stat), "(")
			end := strings.LastIndex(text, ") ")
			if end < 0 || !first && !yield(pid, text[:end]) {
				return
			}
			pid = 0
			fmt.Sscan(text[end+2:], new(string), &pid)
		}
	}
}

// These hidden subcommands are only for `locker run` to invoke.
const (
	GuardArg = "guard-of-run"
	GateArg  = "gate-of-run"
)

// IsWatched reports whether watch(1) reads this program's output, possibly through a shell or sudo.
func IsWatched() bool {
	pipe, err := os.Readlink("/proc/self/fd/1")
	if err != nil {
		return false
	}
	for pid, name := range ancestors(os.Getpid()) {
		if name == "watch" {
			files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
			return slices.ContainsFunc(files, func(file string) bool {
				other, _ := os.Readlink(file)
				return other == pipe
			})
		}
	}
	return false
}
