package proc

import (
	"fmt"
	"os"
	"slices"
	"strings"
)

// helpers lists the daemons that a tool starts for its own later use, and starts again if they are
// gone. Nothing but its name and arguments tells a helper from unfinished work. The key is the name
// of the process, and the function checks its arguments, of which the first is the program.
//
// A wrong entry turns lost work into a success. So add a daemon only if it starts without being
// asked for, and does no work after its client has exited. That rules out sccache and Bazel, which
// can still be uploading results, and Watchman, which runs triggers.
var helpers = map[string]func(args []string) bool{
	"adb":          hasArg("fork-server"),
	"catatonit":    isPodmanPause,
	"dbus-daemon":  hasArg("--session"), // as opposed to the system bus
	"dirmngr":      anyArgs,             // GnuPG
	"epmd":         anyArgs,             // Erlang
	"git":          isAutomaticGC,
	"gpg-agent":    anyArgs,
	"hg":           hasArg("chgunix"), // the command server of chg
	"java":         hasArg("org.gradle.launcher.daemon.bootstrap.GradleDaemon"),
	"keyboxd":      anyArgs, // GnuPG
	"podman pause": anyArgs,
	"ssh":          isControlMaster,
	"ssh-agent":    anyArgs,
}

func anyArgs([]string) bool { return true }

// hasArg returns a function that reports whether arg is one of the arguments.
func hasArg(arg string) func([]string) bool {
	return func(args []string) bool { return slices.Contains(args, arg) }
}

// isPodmanPause reports whether catatonit only keeps podman's namespaces alive, as opposed to
// running a command.
func isPodmanPause(args []string) bool { return slices.Equal(args[1:], []string{"-P"}) }

// isAutomaticGC reports whether git is tidying up after another command. That is work, but no one
// asked for it, and a later command starts it again.
func isAutomaticGC(args []string) bool {
	isGC := slices.Contains(args, "gc") || slices.Contains(args, "maintenance")
	return isGC && slices.Contains(args, "--auto")
}

// isControlMaster reports whether ssh keeps a connection for ControlPersist, as opposed to ssh -f.
func isControlMaster(args []string) bool { return strings.HasSuffix(args[0], " [mux]") }

// isHelper reports whether a process is one of the [helpers]. One that /proc hides is not. pid is
// in the namespace of /proc.
func isHelper(pid int) bool {
	stat, _ := readStat(pid)
	cmdline, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	return matchesHelper(stat.name, string(cmdline))
}

// matchesHelper is [isHelper], given a process's name and the contents of /proc/PID/cmdline.
func matchesHelper(name, cmdline string) bool {
	matches, ok := helpers[name]
	args := strings.Split(strings.TrimRight(cmdline, "\x00"), "\x00") // never empty
	return ok && matches(args)
}
