package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
)

// minRedis is the oldest Redis on which NoLoopTracking works.
const minRedis = "7.0.5"

// restartWait is how long a rueidislock wait may last before it is restarted. On a busy machine, a
// waiter in v1.0.80 occasionally misses the release and blocks forever. The interval is out of step
// with renewals, so that a restart does not stand in for a notification.
func restartWait() time.Duration { return ttl() * 9 / 20 }

// rueidisPeer uses the settings that rueidislock's README recommends for a single server.
func rueidisPeer(b backend) peer {
	option := rueidislock.LockerOption{
		ClientOption:   rueidis.ClientOption{InitAddress: b.Addrs},
		KeyMajority:    1,
		NoLoopTracking: true,
		KeyValidity:    ttl(),
		ExtendInterval: renewal(),
		// TryNextAfter is the timeout for acquiring one key. There is no next key to try, and a
		// slow fsync can exceed the default of 20 ms, which would abort a successful acquisition.
		TryNextAfter: ttl(),
	}

	return peer{
		library: "rueidislock",
		modules: []string{"github.com/redis/rueidis"},
		settings: fmt.Sprintf("KeyValidity (TTL) %v, ExtendInterval %v, KeyMajority %d, NoLoopTracking %t, TryNextAfter %v; one pipelined connection; PING after %v idle; waits restarted (not counted as requests) after %v in case of a missed wakeup",
			option.KeyValidity, option.ExtendInterval, option.KeyMajority, option.NoLoopTracking, option.TryNextAfter,
			rueidis.DefaultTCPKeepAlive, restartWait()),
		server:  b,
		connect: func(context.Context) (*client, error) { return openRueidis(option) },
	}
}

func openRueidis(option rueidislock.LockerOption) (*client, error) {
	counted := new(countingClient)
	option.ClientBuilder = func(o rueidis.ClientOption) (_ rueidis.Client, err error) {
		counted.Client, err = rueidis.NewClient(o)
		return counted, err
	}
	locks, err := rueidislock.NewLocker(option)
	if err != nil {
		return nil, err
	}

	return &client{
		newLock: func(name string) lock {
			l := &rueidisLock{locks: locks, counted: counted, name: name}
			return lock{acquire: l.acquire, release: l.release}
		},
		requests: counted.commands.Load,
		close:    locks.Close,
	}, nil
}

// A rueidisLock is the state behind a [lock] that uses rueidislock.
type rueidisLock struct {
	locks   rueidislock.Locker
	counted *countingClient
	name    string

	// The latest acquisition.
	held   context.Context // done once the lock is lost or released
	unlock func()
}

// acquire waits for the lock, and starts over after each [restartWait].
func (l *rueidisLock) acquire(ctx context.Context) error {
	for {
		attempt, cancel := context.WithCancel(ctx)
		watchdog := time.AfterFunc(restartWait(), cancel)
		held, release, err := l.locks.WithContext(attempt, l.name)
		inTime := watchdog.Stop()
		if inTime {
			l.held = held
			l.unlock = func() {
				release()
				cancel()
			}
			return err
		}

		if err == nil {
			release() // the lock is tied to the context that the watchdog cancels
		}
		l.counted.commands.Add(-1) // the extra attempt is ours, not the library's
	}
}

func (l *rueidisLock) release(context.Context) error {
	defer l.unlock() // blocks until Redis has deleted the key
	if l.held.Err() != nil {
		return errors.New("lock was lost")
	}
	return nil
}

// A countingClient counts the commands that rueidislock sends, all of which go through Do.
type countingClient struct {
	rueidis.Client
	commands atomic.Int64
}

func (c *countingClient) Do(ctx context.Context, cmd rueidis.Completed) rueidis.RedisResult {
	c.commands.Add(1)
	return c.Client.Do(ctx, cmd)
}
