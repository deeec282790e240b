package main

import (
	"fmt"
	"io"
	"slices"
	"time"

	recipe "go.etcd.io/etcd/client/v3/experimental/recipes"

	"github.com/PumpkinSeed/locker"
)

// blockedReaders measures how soon the readers that a writer has blocked start once it releases the
// lock, and how soon the writer that is queued behind them does.
func blockedReaders() {
	header("clients", "last reader, ms", "`RWMutex`", "ratio", "next writer, ms", "`RWMutex`", "ratio")
	for _, size := range []struct{ clients, rounds int }{{10, 21}, {100, 9}} {
		clients := fullOrQuick(size.clients, size.clients/5)
		ours, theirs := openFleet(openRWLock, clients), openFleet(openRWMutex, clients)

		var reader, writer comparison
		for range fullOrQuick(size.rounds, 1) {
			ourReader, ourWriter := ours.unblock()
			theirReader, theirWriter := theirs.unblock()
			reader.add(ourReader, theirReader)
			writer.add(ourWriter, theirWriter)
		}
		row(slices.Concat([]string{fmt.Sprint(clients)}, reader.cells(), writer.cells())...)

		ours.close()
		theirs.close()
	}
}

// A comparison collects the milliseconds that locker and a baseline took in each round.
type comparison struct{ ours, theirs, ratios []float64 }

func (c *comparison) add(ours, theirs time.Duration) {
	c.ours = append(c.ours, milliseconds(ours))
	c.theirs = append(c.theirs, milliseconds(theirs))
	c.ratios = append(c.ratios, float64(ours)/float64(theirs))
}

func (c *comparison) cells() []string {
	return []string{cell(median(c.ours), 0), cell(median(c.theirs), 0), cell(median(c.ratios), 2)}
}

// An rwOpener is like an [opener] for read-write locks.
type rwOpener func() (newLock func(name string) (read, write lock), client io.Closer)

func openRWLock() (func(string) (read, write lock), io.Closer) {
	c := newLocker(etcd)
	side := func(l locker.RWLock) lock {
		return lockOf(func() locker.Report { return l.LockWait(ctx, "bench") })
	}
	newLock := func(name string) (read, write lock) { return side(c.ReadLock(name)), side(c.WriteLock(name)) }
	return newLock, c
}

func openRWMutex() (func(string) (read, write lock), io.Closer) {
	session := newSession(etcd)
	newLock := func(name string) (read, write lock) {
		m := recipe.NewRWMutex(session, name)
		return lock{acquire: m.RLock, release: m.RUnlock}, lock{acquire: m.Lock, release: m.Unlock}
	}
	return newLock, session.Client()
}

// openFleet returns a crowd of n readers, between two writers.
func openFleet(open rwOpener, n int) crowd {
	var c crowd
	c.observer, _ = connect(etcd)
	for i := range n + 2 {
		sides, client := open()
		c.clients = append(c.clients, client)
		c.newLocks = append(c.newLocks, func(name string) lock {
			read, write := sides(name)
			if i == 0 || i == n+1 {
				return write
			}
			return read
		})
	}
	return c
}

// unblock queues the clients of [openFleet] for a new lock, and returns how long after its release
// the last reader and the writer start.
func (c crowd) unblock() (lastReader, writer time.Duration) {
	const readTime = 20 * time.Millisecond
	started, _ := c.takeTurns(readTime)
	readers := started[:len(started)-1]
	return slices.Max(readers), started[len(readers)]
}
