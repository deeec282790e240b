package syncutil

import (
	"context"
	"sync"
)

// maxPending is how many values a [Feed] buffers for a slow callback.
const maxPending = 10_000

// A Feed delivers values to a callback, one at a time and in order. The callback may be slow,
// because [Feed.Add] doesn't wait for it. While maxPending values are buffered, new ones are
// dropped.
type Feed[T any] struct {
	callback func(v T, missed int) // missed is how many values were dropped before v
	tasks    *Group                // runs deliver

	mu          sync.Mutex // guards the fields below
	pending     []feedItem[T]
	missed      int   // values dropped since the last one that was buffered
	totalMissed int64 // values dropped in total
	delivering  bool  // whether deliver is running; it exits when pending is empty
}

// A feedItem holds the arguments for one call of a [Feed]'s callback.
type feedItem[T any] struct {
	value  T
	missed int
}

type feedsKey struct{}

// WithFeeds returns a context that makes [NewFeed] run callbacks in tasks, so that [Group.Wait]
// waits for all buffered values to be delivered. Values added after Wait returns are never
// delivered.
func WithFeeds(ctx context.Context, tasks *Group) context.Context {
	return context.WithValue(ctx, feedsKey{}, tasks)
}

// NewFeed returns a Feed that delivers values to f. If ctx comes from [WithFeeds], f runs in that
// context's [Group].
func NewFeed[T any](ctx context.Context, f func(v T, missed int)) *Feed[T] {
	tasks, ok := ctx.Value(feedsKey{}).(*Group)
	if !ok {
		tasks = new(Group)
	}
	return &Feed[T]{callback: f, tasks: tasks}
}

// Add queues v for the callback, or drops it if the buffer is full. It never blocks.
func (f *Feed[T]) Add(v T) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if len(f.pending) >= maxPending {
		f.missed++
		f.totalMissed++
		return
	}

	// Each value tells the callback how many were dropped just before it.
	f.pending = append(f.pending, feedItem[T]{value: v, missed: f.missed})
	f.missed = 0
	if !f.delivering {
		f.delivering = f.tasks.Go(f.deliver) // false once the group is closed
	}
}

// Missed returns the total number of dropped values.
func (f *Feed[T]) Missed() int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.totalMissed
}

// deliver passes the buffered values to the callback until there are none left.
func (f *Feed[T]) deliver() {
	for {
		item, ok := f.next()
		if !ok {
			return
		}
		f.callback(item.value, item.missed)
	}
}

// next removes and returns the first buffered value. If there is none, it returns false, and
// deliver must return.
func (f *Feed[T]) next() (item feedItem[T], ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if len(f.pending) == 0 {
		f.pending = nil      // so that the buffer can be collected
		f.delivering = false // the next Add starts a new goroutine
		return feedItem[T]{}, false
	}

	item = f.pending[0]
	f.pending[0] = feedItem[T]{} // clear the slot so that the value can be collected
	f.pending = f.pending[1:]
	return item, true
}
