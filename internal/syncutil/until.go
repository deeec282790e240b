package syncutil

import (
	"context"
	"sync"
)

// Until returns a copy of parent that is also canceled when done is closed, with the result of
// cause as its cause. If cause already returns an error, the context is canceled before Until
// returns. The caller must call cancel.
func Until(parent context.Context, done <-chan struct{}, cause func() error) (ctx context.Context, cancel func()) {
	ctx, end := context.WithCancelCause(parent)
	var watching sync.WaitGroup
	if err := cause(); err != nil {
		end(err)
	}
	watching.Go(func() {
		select {
		case <-done:
			end(cause())
		case <-ctx.Done():
		}
	})
	return ctx, func() {
		end(context.Canceled)
		watching.Wait()
	}
}
