package faults

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"time"

	"github.com/PumpkinSeed/locker"
)

// Besides plain locks, all clients share a set of partitions and one read-write lock.
const (
	shared     = prefix + "shared"
	partitions = 24
	rwName     = prefix + "rw"
	rwWorkers  = 2 // per client
)

// share works on partitions until the worker is stopped. While faults are being injected, the
// clients disagree about the partition count, as they would during a rolling deploy.
func (w *worker) share() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		<-w.stop
		cancel()
	}()
	if storm := w.Storm.sub(now()); storm > 0 {
		deploy, end := context.WithTimeout(ctx, storm)
		w.shareOf(deploy, partitions-w.rand.IntN(6))
		end()
	}
	w.shareOf(ctx, partitions)
}

// shareOf calls Share with the partition count known, until the context is done. While faults are
// being injected, the callback sometimes fails or releases its partition.
func (w *worker) shareOf(ctx context.Context, known int) {
	err := w.Share(ctx, shared, fmt.Sprint(w.config.Number), known, func(ctx context.Context, partition int, token int64) error {
		r := rand.New(rand.NewPCG(w.Seed, uint64(token)))
		work, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		if end := upTo(r, 3*ttl); now().add(end) < w.Storm {
			defer time.AfterFunc(end, func() { cancel(errWork) }).Stop()
		}
		go func() {
			select {
			case bug := <-w.bugs:
				cancel(errors.New(bug))
			case <-work.Done():
			}
		}()
		hold := locker.ReportFromContext(ctx, shared)
		w.stay(fmt.Sprint(shared, " ", partition), writing, hold, work.Done())
		switch err := context.Cause(work); {
		case ctx.Err() != nil, err == nil: // no longer held, so ctx is or will soon be done
			return nil
		case err != errWork && err.Error() == exits:
			os.Exit(1)
		case err != errWork:
			panic(err)
		case r.IntN(2) == 0:
			hold.Unlock()
		}
		return errWork
	})
	if ctx.Err() == nil {
		panic(err)
	}
}

var errWork = errors.New("the work has failed")

// The commands that make a client exit or panic inside its Share callback.
const (
	exits  = "an exit that the test wants\n"
	panics = "a panic that the test wants\n"
)

// readAndWrite repeatedly acquires the read-write lock, as a writer one time in four.
func (w *worker) readAndWrite() {
	for {
		select {
		case <-w.stop:
			return
		case <-time.After(upTo(w.rand, 50*time.Millisecond)):
		}
		ctx, cancel := context.WithTimeout(context.Background(), ttl)
		lock, kind := w.ReadLock(rwName), reading
		if w.rand.IntN(4) == 0 {
			lock, kind = w.WriteLock(rwName), writing
		}
		r := lock.LockWait(ctx, "v")
		cancel()
		if r.Err == nil {
			over, end := context.WithTimeout(context.Background(), upTo(w.rand, 100*time.Millisecond))
			w.stay(rwName, kind, r, over.Done())
			end()
			r.Unlock() // the plain-lock workers already check Unlock's result
		}
	}
}

// stay simulates a critical section that lasts until end is closed or the lock is lost, and records
// when it began and ended.
func (w *worker) stay(name, kind string, r locker.Report, end <-chan struct{}) {
	entry := record{Kind: entered, Name: name, Value: kind, Token: r.Token}
	entry.From, entry.To = now(), now()
	if !r.Held() { // the process may have been paused since the call returned
		return
	}
	w.out.print(entry)
	for last := entry.From; ; {
		looked := now()
		if !r.Held() {
			w.out.print(record{Kind: left, Name: name, Token: r.Token, From: last, To: now(), Lost: true, Err: text(r.Cause())})
			return
		}
		last = looked
		select {
		case <-end:
			w.out.print(record{Kind: left, Name: name, Token: r.Token, From: last, To: last})
			return
		case <-time.After(5 * time.Millisecond):
		}
	}
}
