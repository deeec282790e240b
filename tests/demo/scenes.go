package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/PumpkinSeed/locker"
	clientv3 "go.etcd.io/etcd/client/v3"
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
	values, stop, ended := make(chan string), make(chan bool), make(chan error, 1)
	go func() { ended <- d.b.Watch(name, values, stop) }()
	sees := func(want string, since time.Time) error {
		select {
		case value := <-values:
			if value != want {
				return fmt.Errorf("client B saw %q, want %q", value, want)
			}
			if want == "" {
				d.say("B sees that the lock is free (%s)", took(since))
				return d.free(name)
			}
			d.say("B sees that %s holds the lock (%s)", value, took(since))
			return nil
		case err := <-ended:
			return fmt.Errorf("client B's Watch returned early: %w", err)
		case <-ctx.Done():
			return fmt.Errorf("client B saw no change, want %q: %w", want, ctx.Err())
		}
	}
	if err := sees("A", time.Now()); err != nil {
		return err
	}
	for i, way := range []struct {
		what string
		do   func(quit chan bool) error
	}{
		{"A calls Unlock", func(chan bool) error { return d.a.Unlock(name, nil) }},
		{"A sends on its quit channel", func(quit chan bool) error {
			select {
			case quit <- true:
				return nil
			case <-ctx.Done():
				return fmt.Errorf("nothing received from the quit channel: %w", ctx.Err())
			}
		}},
		{"A closes its quit channel", func(quit chan bool) error { close(quit); return nil }},
	} {
		quit := make(chan bool)
		if i > 0 {
			began := time.Now()
			if _, err := d.acquire("A", d.a, name, quit); err != nil {
				return err
			}
			if err := sees("A", began); err != nil {
				return err
			}
		}
		began := time.Now()
		d.say("%s", way.what)
		if err := way.do(quit); err != nil {
			return err
		}
		if err := sees("", began); err != nil {
			return err
		}
	}
	close(stop)
	return <-ended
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
	d.say("B calls LockWait and joins the queue (etcd key %q)", strings.TrimPrefix(string(resp.Events[0].Kv.Key), d.prefix))

	began := time.Now()
	if err := d.a.Unlock(name, nil); err != nil {
		return err
	}
	report := <-reports
	if report.Msg != locker.Success {
		return fmt.Errorf("client B did not acquire the lock: %s", describe(report))
	}
	d.tokens = append(d.tokens, report.Token)
	d.say("A calls Unlock, which hands the lock to B with fencing token %d (%s)", report.Token, took(began))

	for _, write := range []struct {
		who  string
		r    locker.Report
		want bool
	}{{"B's current", report, true}, {"A's stale", old, false}} {
		resp, err := d.etcd.Txn(ctx).If(write.r.Guard()).Then(clientv3.OpGet(name)).Commit()
		if err != nil {
			return err
		}
		if resp.Succeeded != write.want {
			return fmt.Errorf("transaction guarded by %s token %d: Succeeded = %t, want %t", write.who, write.r.Token, resp.Succeeded, write.want)
		}
		d.say("an etcd transaction guarded by %s token %d %s", write.who, write.r.Token, map[bool]string{true: "succeeds", false: "is rejected"}[write.want])
	}
	return d.b.Unlock(name, nil)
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
	waited := time.Since(began)
	if waited > granted+2*time.Second {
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
	const while = (ttl + 1) * time.Second
	d.say("the etcd leader (member %d) is killed with SIGKILL; waiting %s, longer than the %ds TTL", leader, while, ttl)
	select {
	case <-time.After(while):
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
	d.say("%s", strings.ReplaceAll(strings.Trim(fmt.Sprint(d.tokens), "[]"), " ", " < "))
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
