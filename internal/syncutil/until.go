package syncutil

import (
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
			cancelWithCause(cause())
		case <-ctx.Done():
		}
	})

	return ctx, func() {
		cancelWithCause(context.Canceled)
		watching.Wait() // so that the goroutine doesn't outlive the call
	}
}
