//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"os"
	"strconv"
	"syscall"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
)

// pidVariables are the variables in which systemd gives a service its process number. A process
// ignores them if they have another number.
var pidVariables = []string{"WATCHDOG_PID", "LISTEN_PID", "SYSTEMD_EXEC_PID"}

// Gate is a process that the guard starts in place of the command of a service, because only the
// process that becomes the command knows its number. Its arguments are the process number of
// `locker run`, and the command.
func Gate(args []string) error {
	if len(args) < 2 {
		return exit.Usagef("%s is for internal use by `locker run`", proc.GateArg)
	}
	if os.Getenv("LISTEN_PID") == args[0] {
		os.Unsetenv("LISTEN_PIDFDID") // systemd 258 also identifies the process by its pidfd; without the variable the number is enough
	}
	for _, name := range pidVariables {
		if os.Getenv(name) == args[0] {
			os.Setenv(name, strconv.Itoa(os.Getpid()))
		}
	}
	return execute(args[1:], func(path string, argv []string) error { return syscall.Exec(path, argv, os.Environ()) })
}
