package main

import (
	"cmp"
	"errors"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
)

// ttl is the TTL of the locker clients, in seconds.
const ttl = 15

// A lock must be used by only one goroutine.
type lock struct{ acquire, release func() error }

// A way is a lock implementation to benchmark. open connects to etcd, and returns a function that
// creates locks, all of which share that connection.
type way struct {
	name string
	open func(clientv3.Config) func(name string) lock
}

var (
	lockUnlock = way{"locker", openLocker(callLock)}
	lockWait   = way{"locker", openLocker(callLockWait)}
	bare       = way{"bare transactions", openBare}
)

func callLock(c locker.Client, name string) locker.Report { return c.Lock(name, "bench", nil) }

func callLockWait(c locker.Client, name string) locker.Report {
	return c.LockWait(ctx, name, "bench", nil)
}

var errHeld = errors.New("an uncontended lock was already held")

func newLocker(etcd clientv3.Config) locker.Client {
	c, err := locker.NewFromConfig(ctx, etcd, ttl)
	check(err)
	return c
}

func openLocker(acquire func(locker.Client, string) locker.Report) func(clientv3.Config) func(string) lock {
	return func(etcd clientv3.Config) func(string) lock {
		c := newLocker(etcd)
		return func(name string) lock {
			var r locker.Report
			return lock{
				func() error {
					if r = acquire(c, name); r.Msg != locker.Success {
						return cmp.Or(r.Err, errHeld)
					}
					return nil
				},
				func() error { return r.Unlock() },
			}
		}
	}
}

// openBare is the baseline with the fewest possible requests: one transaction puts the key if it is
// absent, and another deletes it if it is unchanged.
func openBare(etcd clientv3.Config) func(string) lock {
	cli, lease := connect(etcd)
	return func(name string) lock {
		var token int64
		commit := func(compare clientv3.Cmp, op clientv3.Op) error {
			resp, err := cli.Txn(ctx).If(compare).Then(op).Commit()
			if err != nil {
				return err
			}
			if token = resp.Header.Revision; !resp.Succeeded {
				return errHeld
			}
			return nil
		}
		return lock{
			func() error {
				return commit(clientv3.Compare(clientv3.CreateRevision(name), "=", 0), clientv3.OpPut(name, "bench", clientv3.WithLease(lease)))
			},
			func() error {
				return commit(clientv3.Compare(clientv3.ModRevision(name), "=", token), clientv3.OpDelete(name))
			},
		}
	}
}

// connect returns an etcd client, and a lease that lasts longer than the benchmark.
func connect(etcd clientv3.Config) (*clientv3.Client, clientv3.LeaseID) {
	cli, err := clientv3.New(etcd)
	check(err)
	lease, err := cli.Grant(ctx, 3600)
	check(err)
	return cli, lease.ID
}
