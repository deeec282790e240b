//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"os"
	"strconv"
	"syscall"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
)

// pidVariables are the environment variables in which systemd passes a service its own PID. A
// process ignores the associated feature if the PID is not its own.
var pidVariables = []string{"WATCHDOG_PID", "LISTEN_PID", "SYSTEMD_EXEC_PID"}

// Gate is the entry point of a shim that the guard starts in place of the command when `locker run`
// is a systemd service. The shim rewrites pidVariables and then execs the command, because only the
// process that becomes the command knows its PID. args are the PID of `locker run`, followed by the
// command.
func Gate(args []string) error {
	if len(args) < 2 {
		return exit.Usagef("%s is for internal use by `locker run`", proc.GateArg)
	}
	runPID := args[0]
	command := args[1:]

	if os.Getenv("LISTEN_PID") == runPID {
		// systemd 258 also identifies the process by its pidfd. Without this variable, a matching
		// PID is enough.
		os.Unsetenv("LISTEN_PIDFDID")
	}
	for _, name := range pidVariables {
		if os.Getenv(name) == runPID {
			os.Setenv(name, strconv.Itoa(os.Getpid()))
		}
	}

	return execute(command, func(path string, argv []string) error {
		return syscall.Exec(path, argv, os.Environ())
	})
}
