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

// guardClock keeps running while the machine is suspended, unlike CLOCK_MONOTONIC.
const guardClock = unix.CLOCK_BOOTTIME

// Self returns a path to this program's executable. The path works even if the file has been
// replaced or removed, unless /proc is missing, as in a bare chroot.
func Self() (string, error) {
	const link = "/proc/self/exe"
	if _, err := os.Lstat(link); err != nil {
		return exec.LookPath(os.Args[0])
	}
	return link, nil
}

// SetParentDeathSignal asks the kernel to signal the new process when the thread that started it
// exits.
func SetParentDeathSignal(attr *syscall.SysProcAttr, signal syscall.Signal) { attr.Pdeathsig = signal }

// AdoptOrphans makes this process a subreaper: it becomes the parent of any descendant whose own
// parent exits.
func AdoptOrphans() error { return unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) }

// Family returns the descendants of this process, whatever their process group or session, except
// for the processes in spared and their descendants. Without /proc, it returns the command's
// process group, as [Group] does.
func Family(group int, spared []int) (pids []int) {
	root, level, _ := pidsOf("self")
	if root == 0 {
		return Group(group)
	}
	entries, _ := os.ReadDir("/proc")
	children := map[int][]int{}
	local := map[int]int{} // maps a PID in /proc to the PID in this process's namespace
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

// AtWork reports whether any process still works for a command that has exited, meaning that it is
// in the command's Unix session. Daemons don't count, because they start a new session.
func AtWork(group int) bool {
	if len(Group(group)) > 0 {
		return true
	}

	// The command's process group is gone, but some programs, such as timeout(1), create their own.
	session, _ := unix.Getsid(0) // the command inherited this process's session
	return slices.ContainsFunc(Family(group, nil), func(pid int) bool {
		s, err := unix.Getsid(pid)
		return err == nil && s == session
	})
}

// nameOf returns a process's PID and name, or "" if it has exited. It omits the arguments, which
// may contain a password.
func nameOf(pid int) string {
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	_, text, _ := strings.Cut(string(stat), "(")
	end := strings.LastIndex(text, ") ")
	if end < 0 || text[end+2] == 'Z' { // a zombie
		return ""
	}
	return fmt.Sprintf("%d (%s)", pid, show.Text(text[:end]))
}

// Emptied returns the path of the output file that the shell truncated for this command, or "" if
// there is none. It follows pipelines, as in `locker run NAME -- pg_dump | gzip >db.sql.gz`. Output
// that is opened for appending doesn't count, nor does output inherited from a calling script,
// which may write more to it.
func Emptied() string {
	process := "self"
	for range 10 { // follow a pipeline of up to 10 commands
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

// readerOf returns the PID of a process whose standard input is the given pipe, or "".
func readerOf(pipe string) (process string) {
	inputs, _ := filepath.Glob("/proc/[0-9]*/fd/0")
	for _, input := range inputs {
		if file, _ := os.Readlink(input); file == pipe {
			return strings.Split(input, "/")[2] // the PID in /proc/PID/fd/0
		}
	}
	return ""
}

// AncestorsEnv returns the space-separated words of an environment variable in all of this
// process's ancestors. The process's own environment may lack the variable, as under env -i.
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

// pidsOf returns a process's PID and its parent's, in the PID namespace of /proc. all lists the
// process's PID in that namespace and in each nested one. process is a PID or "self", and the
// results are zero if it is not in /proc.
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
