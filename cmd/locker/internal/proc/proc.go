// Package proc names and inspects the processes of this host.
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

// Name names a process of this host to the operators of all hosts, as HOST:PID. A container
// may have the name of its host, and process numbers of its own, which belong to other processes of
// the host. Then the name is HOST/NAMESPACE:PID, and `lsns NAMESPACE` on the host lists the
// processes of the container.
func Name(pid int) string {
	host, _ := os.Hostname()
	if namespace := foreignPIDNamespace(); namespace != "" {
		host += "/" + namespace
	}
	return fmt.Sprintf("%s:%d", host, pid)
}

// The namespaces of the host have the same numbers on each Linux.
const (
	hostPIDs = "pid:[4026531836]"
	hostName = "uts:[4026531838]"
)

// foreignPIDNamespace returns the namespace of the process numbers if it is not the one of the host, and
// the name of the host is. Docker copies that name if the container has the network of the host.
func foreignPIDNamespace() string {
	pids, err := os.Readlink("/proc/self/ns/pid")
	if err != nil || pids == hostPIDs {
		return ""
	}
	name, _ := os.Readlink("/proc/self/ns/uts")
	_, err = os.Stat("/proc/sys/net/core/netdev_budget") // only the network of the host has this setting
	if name != hostName && err != nil {
		return ""
	}
	return strings.Trim(pids, "pid:[]")
}

// CallerOf returns the `locker run` that has started a process of this host, directly or through
// others. It returns "" if there is none, and for processes of other hosts.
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
		guarded = strings.Contains(string(arguments), "\x00"+GuardArg+"\x00") // the child of a run, which starts its command
	}
	return ""
}

// ancestors yields the number and the name of each process above another one, where there is /proc.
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

// The commands that only `locker run` calls.
const (
	GuardArg = "guard-of-run"
	GateArg  = "gate-of-run"
)

// IsWatched reports whether watch(1) reads what this program prints. A shell and sudo may be in
// between.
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
