package proc

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

const guardClock = unix.CLOCK_BOOTTIME

// Self returns the file of this program. It works if the file was replaced or removed, unless there
// is no /proc, as in a bare chroot.
func Self() (string, error) {
	const link = "/proc/self/exe"
	if _, err := os.Lstat(link); err != nil {
		return exec.LookPath(os.Args[0])
	}
	return link, nil
}

// SetParentDeathSignal makes the kernel send a signal to a process when the thread that has started it
// ends.
func SetParentDeathSignal(attr *syscall.SysProcAttr, signal syscall.Signal) { attr.Pdeathsig = signal }

// AdoptOrphans makes this process the parent of all descendants whose parents end.
func AdoptOrphans() error { return unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) }

// Family returns the descendants of this process, whatever their group and session. It leaves out
// the children in spared, and their descendants. Without /proc it returns the process group of the
// command.
func Family(group int, spared []int) (pids []int) {
	root, level, _ := pidsOf("self")
	if root == 0 {
		return Group(group)
	}
	entries, _ := os.ReadDir("/proc")
	children := map[int][]int{}
	local := map[int]int{} // from the number in /proc to the one in the pid namespace of this process
	for _, entry := range entries {
		if _, err := strconv.Atoi(entry.Name()); err != nil {
			continue
		}
		pid, all, parent := pidsOf(entry.Name())
		if len(all) >= len(level) {
			children[parent] = append(children[parent], pid)
			local[pid] = all[len(level)-1]
		}
	}
	next := children[root]
	for len(next) > 0 {
		pid := next[0]
		next = next[1:]
		if !slices.Contains(spared, local[pid]) {
			pids = append(pids, local[pid])
			next = append(next, children[pid]...)
		}
	}
	return pids
}

// AtWork reports whether a process works for a command that has ended. Such a process is still in
// the session of the command, which a daemon leaves.
func AtWork(group int) bool {
	if len(Group(group)) > 0 {
		return true
	}
	session, _ := unix.Getsid(0)
	return slices.ContainsFunc(Family(group, nil), func(pid int) bool { // `timeout`, for example, has a group of its own
		s, err := unix.Getsid(pid)
		return err == nil && s == session
	})
}

// nameOf returns the number and the name of a process, or nothing if it has ended. It leaves out
// the arguments, which may have a password.
func nameOf(pid int) string {
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	_, text, _ := strings.Cut(string(stat), "(")
	end := strings.LastIndex(text, ") ")
	if end < 0 || text[end+2] == 'Z' { // a zombie
		return ""
	}
	return fmt.Sprintf("%d (%s)", pid, show.Text(text[:end]))
}

// Emptied returns the path of an empty file to which the output of the command would have gone,
// directly or through pipes, as in `locker run NAME -- pg_dump | gzip >db.sql.gz`. It returns
// nothing for a file to which the shell appends, and for the output of a script that goes on.
func Emptied() string {
	process := "self"
	for range 10 { // commands in the pipeline
		output, _ := os.Readlink("/proc/" + process + "/fd/1")
		_, _, parent := pidsOf(process)
		if outer, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/1", parent)); outer == output {
			return ""
		}
		if strings.HasPrefix(output, "pipe:") {
			process = readerOf(output)
			continue
		}
		info, err := os.Stat("/proc/" + process + "/fd/1")
		text, _ := os.ReadFile("/proc/" + process + "/fdinfo/1")
		_, octal, _ := strings.Cut(string(text), "flags:")
		var flags int
		fmt.Sscanf(octal, "%o", &flags)
		if err == nil && info.Mode().IsRegular() && info.Size() == 0 && flags&unix.O_APPEND == 0 {
			return show.Text(output)
		}
		break
	}
	return ""
}

// readerOf returns a process that has a pipe as its standard input.
func readerOf(pipe string) (process string) {
	inputs, _ := filepath.Glob("/proc/[0-9]*/fd/0")
	for _, input := range inputs {
		if file, _ := os.Readlink(input); file == pipe {
			return strings.Split(input, "/")[2]
		}
	}
	return ""
}

// AncestorsEnv returns the space-separated words that this process's ancestors have in an
// environment variable. Its own environment may have lost it, as under env -i.
func AncestorsEnv(name string) (entries []string) {
	for pid := os.Getppid(); pid > 0; {
		environment, _ := os.ReadFile(fmt.Sprintf("/proc/%d/environ", pid))
		for variable := range strings.SplitSeq(string(environment), "\x00") {
			if list, ok := strings.CutPrefix(variable, name+"="); ok {
				entries = append(entries, strings.Fields(list)...)
			}
		}
		_, _, pid = pidsOf(strconv.Itoa(pid))
	}
	return entries
}

// numbers returns the number of a process and of its parent in the pid namespace of /proc. all has
// its numbers in that namespace and those below it.
func pidsOf(process string) (pid int, all []int, parent int) {
	status, _ := os.ReadFile("/proc/" + process + "/status")
	for line := range strings.Lines(string(status)) {
		key, value, _ := strings.Cut(line, ":")
		switch key {
		case "PPid":
			parent, _ = strconv.Atoi(strings.TrimSpace(value))
		case "NSpid":
			for field := range strings.FieldsSeq(value) {
				n, _ := strconv.Atoi(field)
				all = append(all, n)
			}
		}
	}
	if len(all) > 0 {
		pid = all[0]
	}
	return pid, all, parent
}
