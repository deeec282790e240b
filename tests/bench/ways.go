package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/PumpkinSeed/locker"
)

// The clients' settings.
const (
	ttl            = 15              // in seconds
	longTTL        = 3600            // in seconds; for a lease that needs no renewal during the benchmark
	requestTimeout = 5 * time.Second // locker's default
)

// namesUsed counts the calls to newName, which only the main goroutine makes.
var namesUsed int

// newName returns a key or prefix that no other workload or relay uses.
func newName() string {
	namesUsed++
	return fmt.Sprint("bench/handover/", namesUsed)
}

// A lock must be used by only one goroutine.
type lock struct{ acquire, release func() error }

// A way is a lock implementation to benchmark.
type way struct {
	name string
	open opener
}

// An opener connects to etcd, and returns a function that creates locks, all of which share that
// client.
type opener func(clientv3.Config) (newLock func(name string) lock, client io.Closer)

var (
	lockUnlock = way{"locker", openLocker(callLock)}
	lockWait   = way{"locker", openLocker(callLockWait)}
	bare       = way{"bare transactions", openBare}
	mutex      = way{"`Mutex`", openMutex}
)

func callLock(c locker.Client, name string) locker.Report { return c.Lock(name, "bench", nil) }

func callLockWait(c locker.Client, name string) locker.Report {
	return c.LockWait(ctx, name, "bench", nil)
}

// mustLock acquires a lock that must be free.
func mustLock(c locker.Client, name string) locker.Report {
	report := callLock(c, name)
	if !report.Held() {
		check(fmt.Errorf("not locked: %w", report.Err))
	}
	return report
}

var errHeld = errors.New("an uncontended lock was already held")

func newLocker(etcd clientv3.Config) locker.Client {
	c, err := locker.NewFromConfig(ctx, etcd, ttl)
	check(err)
	return c
}

// openLocker returns the opener of a way that acquires its locks with the given call.
func openLocker(call func(locker.Client, string) locker.Report) opener {
	return func(etcd clientv3.Config) (func(string) lock, io.Closer) {
		c := newLocker(etcd)
		newLock := func(name string) lock {
			return lockOf(func() locker.Report { return call(c, name) })
		}
		return newLock, c
	}
}

// lockOf returns a lock that is acquired with the given call.
func lockOf(call func() locker.Report) lock {
	var report locker.Report
	return lock{
		acquire: func() error {
			report = call()
			if report.Msg != locker.Success {
				return cmp.Or(report.Err, errHeld)
			}
			return nil
		},
		release: func() error { return report.Unlock() },
	}
}

// openBare is the baseline with the fewest possible requests: one transaction puts the key if it is
// absent, and another deletes it if it is unchanged.
func openBare(etcd clientv3.Config) (func(string) lock, io.Closer) {
	cli, lease := connect(etcd)
	newLock := func(name string) lock {
		var token int64
		commit := func(compare clientv3.Cmp, op clientv3.Op) error {
			resp, err := cli.Txn(ctx).If(compare).Then(op).Commit()
			if err != nil {
				return err
			}
			token = resp.Header.Revision
			if !resp.Succeeded {
				return errHeld
			}
			return nil
		}

		return lock{
			acquire: func() error {
				absent := clientv3.Compare(clientv3.CreateRevision(name), "=", 0)
				return commit(absent, clientv3.OpPut(name, "bench", clientv3.WithLease(lease)))
			},
			release: func() error {
				unchanged := clientv3.Compare(clientv3.ModRevision(name), "=", token)
				return commit(unchanged, clientv3.OpDelete(name))
			},
		}
	}
	return newLock, cli
}

// openMutex is the opener of etcd's Mutex.
func openMutex(etcd clientv3.Config) (func(string) lock, io.Closer) {
	session := newSession(etcd)
	newLock := func(name string) lock {
		m := concurrency.NewMutex(session, name)
		return lock{
			acquire: func() error { return m.Lock(ctx) },
			release: func() error { return m.Unlock(ctx) },
		}
	}
	return newLock, session.Client()
}

// newSession returns a session for etcd's Mutex, on a new client.
func newSession(etcd clientv3.Config) *concurrency.Session {
	cli, err := clientv3.New(etcd)
	check(err)
	session, err := concurrency.NewSession(cli, concurrency.WithTTL(ttl))
	check(err)
	return session
}

// connect returns an etcd client, and a lease that lasts longer than the benchmark.
func connect(etcd clientv3.Config) (*clientv3.Client, clientv3.LeaseID) {
	cli, err := clientv3.New(etcd)
	check(err)
	lease, err := cli.Grant(ctx, longTTL)
	check(err)
	return cli, lease.ID
}
