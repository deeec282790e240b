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
			option.KeyValidity, option.ExtendInterval, option.KeyMajority, option.NoLoopTracking, option.TryNextAfter, rueidis.DefaultTCPKeepAlive, restartWait()),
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
			var held context.Context
			var unlock context.CancelFunc
			return lock{
				acquire: func(ctx context.Context) error {
					for {
						attempt, cancel := context.WithCancel(ctx)
						watchdog := time.AfterFunc(restartWait(), cancel)
						lockCtx, release, err := locks.WithContext(attempt, name)
						if watchdog.Stop() {
							held, unlock = lockCtx, func() { release(); cancel() }
							return err
						}
						if err == nil {
							release()
						}
						counted.commands.Add(-1) // the extra attempt is ours, not the library's
					}
				},
				release: func(context.Context) error {
					defer unlock() // blocks until Redis has deleted the key
					if held.Err() != nil {
						return errors.New("lock was lost")
					}
					return nil
				},
			}
		},
		requests: counted.commands.Load,
		close:    locks.Close,
	}, nil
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
