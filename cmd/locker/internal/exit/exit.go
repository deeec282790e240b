// Package exit maps errors to exit statuses and prints them.
package exit

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"syscall"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker"
)

// The exit statuses that are not those of a command that was run. Those of 64 and more are from
// sysexits.h.
const (
	NotFound     = 1   // get, release: the lock is free
	Usage        = 64  // the command line is wrong
	Unreachable  = 69  // etcd does not answer
	Other        = 70  // anything else
	Lost         = 74  // the lock was lost or about to be lost, and the command was ended, or did not begin
	Denied       = 75  // another client holds the lock
	NoPermission = 77  // etcd refuses the user
	NotRun       = 126 // the command cannot be executed, as in a shell
	NoCommand    = 127 // the command was not found, as in a shell
	Signal       = 128 // plus the number of the signal that ended the command, or the wait for the lock
)

// A Failure is an error with an exit status. If it has no text, nothing is printed.
type Failure struct {
	Status int
	Text   string

	Transient bool // another attempt may succeed
}

func (f Failure) Error() string { return f.Text }

// BySignal is the error of a run if a signal has ended the command, or the wait for the lock. It
// differs from a command that exits with the same status by itself.
type BySignal syscall.Signal

func (BySignal) Error() string { return "" }

// Urgent reports whether a signal asks a command to end. While the command runs, SIGHUP may only
// ask it to read its configuration again.
func Urgent(s os.Signal, running bool) bool {
	return s == syscall.SIGHUP && !running || slices.Contains([]os.Signal{syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGABRT}, s)
}

// Usagef returns a Failure for a wrong command line.
func Usagef(format string, args ...any) error {
	return Failure{Status: Usage, Text: fmt.Sprintf(format, args...)}
}

// Report prints an error, and returns its exit status.
func Report(err error, w io.Writer) int {
	if err == nil {
		return 0
	}
	if text := strings.TrimPrefix(err.Error(), "locker: "); text != "" {
		fmt.Fprintln(w, "locker: "+text+Advice(err))
	}
	return StatusOf(err)
}

// Advice says what to do if etcd refuses a request.
func Advice(err error) string {
	switch {
	case errors.Is(err, rpctypes.ErrUserEmpty):
		return "; set a user with --user or ETCDCTL_USER"
	case errors.Is(err, rpctypes.ErrPermissionDenied):
		return "; for the required permissions, see https://github.com/PumpkinSeed/locker/blob/master/docs/operations.md#authentication-and-rbac"
	}
	return ""
}

// StatusOf returns the exit status for an error, or 0 for nil.
func StatusOf(err error) int {
	if err == nil {
		return 0
	}
	if f := (Failure{}); errors.As(err, &f) {
		return f.Status
	}
	if s := BySignal(0); errors.As(err, &s) {
		return Signal + int(s)
	}
	is := func(targets ...error) bool {
		return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
	}
	switch {
	case errors.As(err, new(locker.LockNotFound)):
		return NotFound
	case is(locker.ErrInvalidName, locker.ErrInvalidValue):
		return Usage
	case is(locker.ErrLost):
		return Lost
	case is(locker.ErrNoAnswer):
		return Unreachable
	case errors.As(err, new(locker.LockDenied)):
		return Denied
	case is(rpctypes.ErrPermissionDenied, rpctypes.ErrAuthFailed, rpctypes.ErrUserEmpty, rpctypes.ErrInvalidAuthToken):
		return NoPermission
	}
	return Other
}
