package syncutil

import (
	"cmp"
	"context"
	"sync"
)

// Until returns a copy of parent that is also canceled when done is closed, with the result of
// cause as its cause. If cause already returns an error, the context is canceled before Until
// returns. The caller must call cancel.
func Until(
	parent context.Context, done <-chan struct{}, cause func() error,
) (ctx context.Context, cancel func()) {
	ctx, cancelWithCause := context.WithCancelCause(parent)
	if err := cause(); err != nil {
		cancelWithCause(err)
	}

	var watching sync.WaitGroup
	watching.Go(func() {
		select {
		case <-done:
			// If one signal ends both, parent's cancellation may not have reached ctx yet.
			cancelWithCause(cmp.Or(PropagatedCause(parent), cause()))
		case <-ctx.Done():
		}
	})

	return ctx, func() {
		cancelWithCause(context.Canceled)
		watching.Wait() // so that the goroutine doesn't outlive the call
	}
}

// PropagatedCause returns the cause of ctx, or nil if ctx isn't done. If it returns an error, the
// contexts that derive from ctx are done too. Done and Err don't imply that, because a context
// cancels its children one at a time.
//
// It relies on an undocumented fact: [context.Cause] takes the mutex that a context holds while it
// cancels its children.
func PropagatedCause(ctx context.Context) error { return context.Cause(ctx) }
