package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
)

func (d *demo) mutualExclusion(context.Context) error {
	scene("Mutual exclusion: only one client holds a lock at a time")
	name := d.prefix + "orders"
	if _, err := d.acquire("A", d.a, name, nil); err != nil {
		return err
	}
	if err := d.contend("B", d.b, name); err != nil {
		return err
	}

	d.say("locks are not reentrant, so even A cannot acquire it a second time")
	return d.contend("A", d.a, name)
}

// release expects A to hold the lock already.
func (d *demo) release(ctx context.Context) error {
	scene("Watch: B watches the lock while A releases it in three different ways")
	name := d.prefix + "orders"

	w := watch{name: name, values: make(chan string), ended: make(chan error, 1)}
	stop := make(chan bool)
	go func() { w.ended <- d.b.Watch(name, w.values, stop) }()
	if err := d.sees(ctx, w, "A", time.Now()); err != nil {
		return err
	}

	for i, way := range d.waysToRelease(ctx, name) {
		quit := make(chan bool)
		if i > 0 { // the previous way has released the lock
			began := time.Now()
			if _, err := d.acquire("A", d.a, name, quit); err != nil {
				return err
			}
			if err := d.sees(ctx, w, "A", began); err != nil {
				return err
			}
		}

		began := time.Now()
		d.say("%s", way.what)
		if err := way.release(quit); err != nil {
			return err
		}
		if err := d.sees(ctx, w, "", began); err != nil {
			return err
		}
	}

	close(stop)
	return <-w.ended
}

// A way is how A releases its lock, given the quit channel that it passed to Lock.
type way struct {
	what    string
	release func(quit chan bool) error
}

func (d *demo) waysToRelease(ctx context.Context, name string) []way {
	return []way{
		{"A calls Unlock", func(chan bool) error {
			return d.a.Unlock(name, nil)
		}},
		{"A sends on its quit channel", func(quit chan bool) error {
			select {
			case quit <- true:
				return nil
			case <-ctx.Done():
				return fmt.Errorf("nothing received from the quit channel: %w", ctx.Err())
			}
		}},
		{"A closes its quit channel", func(quit chan bool) error {
			close(quit)
			return nil
		}},
	}
}

// A watch is B's running call to Watch.
type watch struct {
	name   string
	values chan string
	ended  chan error // receives the call's result
}

// sees checks that the next value of a watch is want, which is "" for a free lock.
func (d *demo) sees(ctx context.Context, w watch, want string, since time.Time) error {
	var value string
	select {
	case value = <-w.values:
	case err := <-w.ended:
		return fmt.Errorf("client B's Watch returned early: %w", err)
	case <-ctx.Done():
		return fmt.Errorf("client B saw no change, want %q: %w", want, ctx.Err())
	}
	if value != want {
		return fmt.Errorf("client B saw %q, want %q", value, want)
	}

	if want == "" {
		d.say("B sees that the lock is free (%s)", took(since))
		return d.free(w.name)
	}
	d.say("B sees that %s holds the lock (%s)", value, took(since))
	return nil
}

func (d *demo) handoff(ctx context.Context) error {
	scene("Handoff and fencing: B waits for the lock, and A can no longer use its token")
	name := d.prefix + "orders"
	old, err := d.acquire("A", d.a, name, nil)
	if err != nil {
		return err
	}

	queue := d.etcd.Watch(ctx, name+"/", clientv3.WithPrefix(), clientv3.WithRev(old.Token+1))
	reports := make(chan locker.Report, 1)
	go func() { reports <- d.b.LockWait(ctx, name, "B", nil) }()
	resp, ok := <-queue
	if !ok || resp.Err() != nil || len(resp.Events) == 0 {
		return fmt.Errorf("client B did not join the queue: %w", errors.Join(resp.Err(), ctx.Err()))
	}
	entry := strings.TrimPrefix(string(resp.Events[0].Kv.Key), d.prefix)
	d.say("B calls LockWait and joins the queue (etcd key %q)", entry)

	began := time.Now()
	if err := old.Unlock(); err != nil {
		return err
	}
	report := <-reports
	if report.Msg != locker.Success {
		return fmt.Errorf("client B did not acquire the lock: %s", describe(report))
	}
	d.tokens = append(d.tokens, report.Token)
	d.say("A calls Unlock, which hands the lock to B with fencing token %d (%s)", report.Token, took(began))

	if err := d.guard(ctx, "B's current", name, report, true /* succeeds */); err != nil {
		return err
	}
	if err := d.guard(ctx, "A's stale", name, old, false /* succeeds */); err != nil {
		return err
	}
	return report.Unlock()
}

// guard checks the outcome of a transaction that is guarded by the report's fencing token.
func (d *demo) guard(ctx context.Context, whose, name string, report locker.Report, succeeds bool) error {
	resp, err := d.etcd.Txn(ctx).If(report.Guard()).Then(clientv3.OpGet(name)).Commit()
	if err != nil {
		return err
	}
	if resp.Succeeded != succeeds {
		return fmt.Errorf("transaction guarded by %s token %d: Succeeded = %t, want %t",
			whose, report.Token, resp.Succeeded, succeeds)
	}

	outcome := "is rejected"
	if succeeds {
		outcome = "succeeds"
	}
	d.say("an etcd transaction guarded by %s token %d %s", whose, report.Token, outcome)
	return nil
}

func (d *demo) holderKilled(ctx context.Context) error {
	scene("Crash recovery: a killed process's lock is released when its TTL expires")
	name := d.prefix + "orders"
	holder, token, err := startHolder(ctx, strings.Join(d.endpoints, ","), name)
	if err != nil {
		return err
	}
	kill := sync.OnceFunc(func() {
		holder.Process.Kill()
		holder.Wait() // always fails with "signal: killed"
	})
	defer kill()

	d.tokens = append(d.tokens, token)
	granted, err := d.grantedTTL(ctx, name)
	if err != nil {
		return err
	}
	d.say("process %d acquires the lock with fencing token %d and a TTL of %s", holder.Process.Pid, token, granted)
	if err := d.contend("B", d.b, name); err != nil {
		return err
	}

	began := time.Now()
	kill()
	d.say("process %d is killed with SIGKILL, and B calls LockWait", holder.Process.Pid)
	report := d.b.LockWait(ctx, name, "B", nil)
	if report.Msg != locker.Success {
		return fmt.Errorf("client B did not acquire the killed process's lock: %s", describe(report))
	}

	const slack = 2 * time.Second // for etcd to revoke the expired lease, and for B to notice
	waited := time.Since(began)
	if waited > granted+slack {
		return fmt.Errorf("the killed process's lock was released after %s, but its TTL is %s", waited, granted)
	}
	d.tokens = append(d.tokens, report.Token)
	d.say("B acquires the lock %.1f s later with fencing token %d", waited.Seconds(), report.Token)
	return d.b.Unlock(name, nil)
}

// grantedTTL returns the TTL of the lease that a key is attached to.
func (d *demo) grantedTTL(ctx context.Context, key string) (time.Duration, error) {
	found, err := d.etcd.Get(ctx, key)
	if err != nil {
		return 0, err
	}
	if len(found.Kvs) == 0 {
		return 0, fmt.Errorf("key %q not found in etcd", key)
	}

	lease, err := d.etcd.TimeToLive(ctx, clientv3.LeaseID(found.Kvs[0].Lease))
	if err != nil {
		return 0, err
	}
	return time.Duration(lease.GrantedTTL) * time.Second, nil
}

func (d *demo) memberKilled(ctx context.Context) error {
	if d.cluster == nil {
		scene("etcd failover: skipped, because the demo only kills members of a cluster that it started")
		return nil
	}

	scene("etcd failover: a lock survives the loss of the etcd leader")
	name := d.prefix + "orders"
	report, err := d.acquire("A", d.a, name, nil)
	if err != nil {
		return err
	}

	leader, err := d.cluster.Leader()
	if err != nil {
		return err
	}
	if err := d.cluster.Kill(leader); err != nil {
		return err
	}

	const wait = (ttl + 1) * time.Second
	d.say("the etcd leader (member %d) is killed with SIGKILL; waiting %s, longer than the %ds TTL",
		leader, wait, ttl)
	select {
	case <-time.After(wait):
	case <-report.Done:
	case <-ctx.Done():
		return ctx.Err()
	}

	if !report.Held() {
		return errors.New("client A lost the lock")
	}
	d.say("A still holds the lock with fencing token %d", report.Token)
	if err := d.contend("B", d.b, name); err != nil {
		return err
	}

	if err := d.a.Unlock(name, nil); err != nil {
		return err
	}
	d.say("A calls Unlock")
	if _, err := d.acquire("B", d.b, name, nil); err != nil {
		return err
	}
	return d.b.Unlock(name, nil)
}

func (d *demo) tokensIncrease(context.Context) error {
	scene("Fencing tokens: every acquisition got a higher token than the previous one")
	for i, token := range d.tokens[1:] {
		if token <= d.tokens[i] {
			return fmt.Errorf("fencing tokens are not strictly increasing: %d", d.tokens)
		}
	}

	list := strings.Trim(fmt.Sprint(d.tokens), "[]")
	d.say("%s", strings.ReplaceAll(list, " ", " < "))
	return nil
}

func (d *demo) nothingLeft(ctx context.Context) error {
	scene("Cleanup: closed clients leave nothing behind")
	if err := errors.Join(d.a.Close(), d.b.Close()); err != nil {
		return err
	}

	found, err := d.etcd.Get(ctx, d.prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return err
	}
	if found.Count > 0 {
		return fmt.Errorf("%d keys were left behind in etcd", found.Count)
	}
	d.say("A and B call Close, and none of their keys remain in etcd")
	return nil
}

// acquire acquires a lock that must be free.
func (d *demo) acquire(who string, client locker.Client, name string, quit <-chan bool) (locker.Report, error) {
	began := time.Now()
	report := client.Lock(name, who, quit)
	if report.Msg != locker.Success || report.Err != nil || !report.Held() {
		return report, fmt.Errorf("%s failed to acquire a free lock: %s", who, describe(report))
	}
	d.tokens = append(d.tokens, report.Token)
	d.say("%s calls Lock and acquires the lock with fencing token %d (%s)", who, report.Token, took(began))
	return report, nil
}

// contend checks that Lock fails without an error when the lock is already held.
func (d *demo) contend(who string, client locker.Client, name string) error {
	began := time.Now()
	report := client.Lock(name, who, nil)
	if report.Msg != locker.Fail || report.Err != nil {
		return fmt.Errorf("%s should have found the lock already held: %s", who, describe(report))
	}
	d.say("%s calls Lock, but the lock is already held: %s (%s)", who, describe(report), took(began))
	return nil
}

// free checks that a lock is free.
func (d *demo) free(name string) error {
	if report := d.b.Inspect(name); report.Msg != locker.Success || report.Err != nil {
		return fmt.Errorf("the lock should be free: %s", describe(report))
	}
	return nil
}

func describe(report locker.Report) string {
	return fmt.Sprintf("Msg=%s, Err=%v", report.Msg, report.Err)
}

func took(since time.Time) time.Duration { return time.Since(since).Round(time.Microsecond) }
