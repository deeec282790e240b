package protocol

import (
	"context"
	"errors"

	"github.com/PumpkinSeed/locker/internal/etcd"
)

// An interruption is the error of a request or wait whose caller's context is done. It has the
// message of the context's cause, but deliberately doesn't wrap it. The program chooses that cause,
// and errgroup makes it the error of another call, which must not be taken for etcd's response.
type interruption struct{ cause error }

func (i interruption) Error() string { return i.cause.Error() }

// interruptionBy returns the error for a caller whose context is done.
func interruptionBy(outer context.Context) error {
	cause := context.Cause(outer)
	if cause == outer.Err() || cause == etcd.ErrNoAnswer {
		return cause // these say only that no response came in time, so there is nothing to hide
	}
	return interruption{cause}
}

// Interrupted reports whether err comes from the cause of the caller's context, and not from etcd.
func Interrupted(err error) bool {
	_, ok := errors.AsType[interruption](err)
	return ok
}

// RevealCause makes the error of an interrupted call match the context's cause, and returns any
// other error unchanged. Call it once nothing is left to conclude from the error.
func RevealCause(err error) error {
	i, ok := errors.AsType[interruption](err)
	if !ok {
		return err
	}
	return revealed{error: err, cause: i.cause}
}

// A revealed error keeps its message, and also matches the cause of its interruption.
type revealed struct {
	error
	cause error
}

func (r revealed) Unwrap() []error { return []error{r.error, r.cause} }
