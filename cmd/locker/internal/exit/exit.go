// Package exit maps errors to exit statuses and prints them. It also handles the signals that make
// locker exit. "The command" is the program that `locker run` runs while it holds a lock.
package exit

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker"
)

// These are locker's own exit statuses, as opposed to those it passes on from a command. Statuses
// 64 to 77 come from sysexits.h.
const (
	NotFound     = 1   // get, release: the lock is free
	Usage        = 64  // invalid command line or configuration
	Unreachable  = 69  // etcd is unreachable or not responding
	Other        = 70  // any other error
	Lost         = 74  // the lock was lost or nearly lost; the command was killed or never started
	Busy         = 75  // another client holds the lock
	NoPermission = 77  // authentication failed or permission was denied
	NotRun       = 126 // the command cannot be executed, as in a shell
	NoCommand    = 127 // the command was not found, as in a shell
	Signal       = 128 // plus the number of the signal that killed the command or aborted the wait
)

// A Failure is an error with an exit status. If Text is empty, nothing is printed.
type Failure struct {
	Status int
	Text   string

	Transient bool // a retry may succeed
}

func (f Failure) Error() string { return f.Text }

// BySignal is returned when a signal terminated the command or interrupted the wait for the lock.
// It distinguishes that case from a command that exits with status 128+N by itself.
type BySignal syscall.Signal

func (BySignal) Error() string { return "" }

// HasMessage reports whether [Report] prints err. A nil error has no message, and neither does one
// that only passes on an exit status or a signal.
func HasMessage(err error) bool {
	switch err := err.(type) { // not errors.As, because wrapping an error adds a message
	case nil, BySignal:
		return false
	case Failure:
		return err.Text != ""
	}
	return true
}

// IsExitRequest reports whether a signal is a request to exit. running is whether the command is
// running.
func IsExitRequest(s os.Signal, running bool) bool {
	switch s {
	case syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGABRT:
		return true
	case syscall.SIGHUP:
		return !running // it may only be asking the command to reload its configuration
	}
	return false
}

// Usagef returns a [Failure] for an invalid command line or configuration.
func Usagef(format string, args ...any) error {
	return Failure{Status: Usage, Text: fmt.Sprintf(format, args...)}
}

// Report prints err to w and returns its exit status.
func Report(err error, w io.Writer) int {
	if err == nil {
		return 0
	}

	// The library's errors already have the prefix. An error without text only carries a status.
	if text := strings.TrimPrefix(err.Error(), "locker: "); text != "" {
		fmt.Fprintln(w, "locker: "+text+Advice(err))
	}
	return StatusOf(err)
}

// Advice returns a hint to append to an authentication or permission error, or "" if there is none.
func Advice(err error) string {
	switch {
	case errors.Is(err, rpctypes.ErrUserEmpty):
		return "; set a user with --user or ETCDCTL_USER"
	case errors.Is(err, rpctypes.ErrPermissionDenied):
		return "; for the required permissions, see " +
			"https://github.com/PumpkinSeed/locker/blob/HEAD/docs/operations.md#authentication-and-rbac"
	}
	return ""
}

// StatusOf returns the exit status for an error, or 0 for nil.
func StatusOf(err error) int {
	var failure Failure
	var bySignal BySignal
	switch {
	case err == nil:
		return 0
	case errors.As(err, &failure):
		return failure.Status
	case errors.As(err, &bySignal):
		return Signal + int(bySignal)
	case errors.As(err, new(locker.LockNotFound)):
		return NotFound
	case errors.Is(err, locker.ErrInvalidName), errors.Is(err, locker.ErrInvalidValue):
		return Usage
	case errors.Is(err, locker.ErrLost):
		return Lost
	case errors.Is(err, locker.ErrNoAnswer):
		return Unreachable
	case errors.As(err, new(locker.LockDenied)):
		return Busy
	case errors.Is(err, rpctypes.ErrPermissionDenied),
		errors.Is(err, rpctypes.ErrAuthFailed),
		errors.Is(err, rpctypes.ErrUserEmpty),
		errors.Is(err, rpctypes.ErrInvalidAuthToken):
		return NoPermission
	}
	return Other
}
