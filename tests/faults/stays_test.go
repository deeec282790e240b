package faults

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/keys"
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

// A stay is a critical section: a period in which a client certainly held a lock.
type stay struct {
	record // the entered record
	until  instant
}

// checkStays checks that a writer's stay overlaps no other stay, and that consecutive writers have
// increasing tokens. The holder of a partition counts as a writer. Stays within one acquisition may
// have the same token.
func (h *history) checkStays(name string, records []record) {
	type hold struct {
		by    *process
		token int64
	}
	ends := map[hold]instant{}
	for _, r := range records {
		if r.Kind == left {
			ends[hold{r.by, r.Token}] = r.From
		}
	}
	var stays []stay
	for _, r := range records {
		if r.Kind != entered {
			continue
		}
		s := stay{r, h.heldUntil(r.by, r.To)}
		if end, ok := ends[hold{r.by, r.Token}]; ok {
			s.until = end
		}
		stays = append(stays, s)
	}
	slices.SortFunc(stays, func(a, b stay) int { return int(a.To - b.To) })
	for i, s := range stays {
		for _, next := range stays[i+1:] {
			if next.To > s.until {
				break
			}
			sameHold := next.by == s.by && next.Token == s.Token // Share ran the callback again
			if !sameHold && (s.Value == writing || next.Value == writing) {
				h.fail("%s: client %d is %s with token %d, and client %d is %s with token %d", name, s.by.number, s.Value, s.Token, next.by.number, next.Value, next.Token)
			}
		}
		if i > 0 && s.Value == writing && stays[i-1].Value == writing && (s.Token < stays[i-1].Token || s.Token == stays[i-1].Token && s.by != stays[i-1].by) {
			h.fail("%s: client %d writes with token %d, and there was token %d before", name, s.by.number, s.Token, stays[i-1].Token)
		}
	}
}

// unseal revokes the long leases that keep partitions locked for minutes after a panic.
func (c *campaign) unseal() {
	granted, err := c.etcd.Leases(c.t.Context())
	require.NoError(c.t, err)
	for _, l := range granted.Leases {
		lease, err := c.etcd.TimeToLive(c.t.Context(), l.ID)
		require.NoError(c.t, err)
		if time.Duration(lease.GrantedTTL)*time.Second > time.Minute {
			_, err := c.etcd.Revoke(c.t.Context(), l.ID)
			require.NoError(c.t, err)
			c.t.Log("revoked a lease that kept a partition locked after a panic")
		}
	}
}

// checkShares checks that, within four TTLs, every partition is held and all clients hold the same
// number.
func (c *campaign) checkShares() {
	etcdtest.EventuallyWithin(c.t, 4*ttl, "all clients have even shares", func() bool {
		slots, err := c.etcd.Get(c.t.Context(), keys.Slots(keys.SlotQueue(shared)), clientv3.WithPrefix())
		if err != nil || len(slots.Kvs) != partitions {
			return false
		}
		each := map[string]int{}
		for _, kv := range slots.Kvs {
			each[string(kv.Value)]++
		}
		for _, p := range c.clients {
			if each[fmt.Sprint(p.number)] != partitions/processes {
				return false
			}
		}
		return true
	})
}

func TestStays(t *testing.T) {
	a, b := &process{number: 1}, &process{number: 2}
	enter := func(by *process, at instant, kind string, token int64) record {
		return record{by: by, Kind: entered, From: at, To: at, Value: kind, Token: token}
	}
	leave := func(by *process, at instant, token int64) record {
		return record{by: by, Kind: left, From: at, To: at, Token: token}
	}
	for what, test := range map[string]struct {
		records []record
		broken  string // "" if no rule is broken
	}{
		"one after the other":     {[]record{enter(a, 1, writing, 1), leave(a, 2, 1), enter(b, 3, writing, 2), leave(b, 4, 2)}, ""},
		"two readers":             {[]record{enter(a, 1, reading, 1), leave(a, 4, 1), enter(b, 2, reading, 2), leave(b, 3, 2)}, ""},
		"two stays in one hold":   {[]record{enter(a, 1, writing, 1), leave(a, 2, 1), enter(a, 3, writing, 1), leave(a, 4, 1)}, ""},
		"two writers":             {[]record{enter(a, 1, writing, 1), leave(a, 4, 1), enter(b, 2, writing, 2), leave(b, 5, 2)}, "client 1 is writing with token 1, and client 2 is writing"},
		"a writer and a reader":   {[]record{enter(a, 2, writing, 2), leave(a, 3, 2), enter(b, 1, reading, 1), leave(b, 5, 1)}, "client 2 is reading"},
		"a token that is too low": {[]record{enter(a, 1, writing, 2), leave(a, 2, 2), enter(b, 3, writing, 1), leave(b, 4, 1)}, "there was token 2 before"},
	} {
		t.Run(what, func(t *testing.T) {
			h := &history{}
			h.checkStays("name", test.records)
			if test.broken == "" {
				require.Empty(t, h.broken)
				return
			}
			require.Len(t, h.broken, 1)
			require.Contains(t, h.broken[0], test.broken)
		})
	}
}
