package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"github.com/bsm/redislock"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
)

const goRedisModule = "github.com/redis/go-redis/v9"

// redislockRetry is the shortest retry interval in redislock's examples. By default, redislock does
// not retry at all.
const redislockRetry = 100 * time.Millisecond

// redsyncPeer uses a single server, as redsync's README does. A zero retry selects redsync's
// default, a random delay.
func redsyncPeer(b backend, retry time.Duration) peer {
	options := []redsync.Option{redsync.WithExpiry(ttl()), redsync.WithTries(math.MaxInt)}
	interval := "50–250ms (default)"
	if retry > 0 {
		options = append(options, redsync.WithRetryDelay(retry))
		interval = retry.String()
	}
	newLocks := func(c *redis.Client) func(string) lock {
		r := redsync.New(goredis.NewPool(c))
		return func(name string) lock { return redsyncLock(r.NewMutex(name, options...)) }
	}

	return peer{
		library:  "redsync",
		modules:  []string{"github.com/go-redsync/redsync/v4", goRedisModule},
		settings: pollingSettings(),
		retry:    interval,
		server:   b,
		connect:  func(ctx context.Context) (*client, error) { return openGoRedis(ctx, b.Addrs[0], newLocks) },
	}
}

func redsyncLock(m *redsync.Mutex) lock {
	return lock{
		acquire: m.LockContext,
		release: func(ctx context.Context) error {
			_, err := m.UnlockContext(ctx)
			return err
		},
		renew: func(ctx context.Context) error {
			_, err := m.ExtendContext(ctx)
			return err
		},
	}
}

func redislockPeer(b backend, retry time.Duration) peer {
	options := &redislock.Options{RetryStrategy: redislock.LinearBackoff(retry)}
	newLocks := func(c *redis.Client) func(string) lock {
		r := redislock.New(c)
		return func(name string) lock { return redislockLock(r, name, options) }
	}

	return peer{
		library:  "redislock",
		modules:  []string{"github.com/bsm/redislock", goRedisModule},
		settings: pollingSettings(),
		retry:    retry.String(),
		server:   b,
		connect:  func(ctx context.Context) (*client, error) { return openGoRedis(ctx, b.Addrs[0], newLocks) },
	}
}

func redislockLock(c *redislock.Client, name string, options *redislock.Options) lock {
	var held *redislock.Lock
	return lock{
		acquire: func(ctx context.Context) (err error) {
			// Obtain retries until the context's deadline, which -within sets.
			held, err = c.Obtain(ctx, name, ttl(), options)
			return err
		},
		release: func(ctx context.Context) error { return held.Release(ctx) },
		renew:   func(ctx context.Context) error { return held.Refresh(ctx, ttl(), nil) },
	}
}

func pollingSettings() string {
	return fmt.Sprintf("TTL %v, renewed by the caller every %v; unlimited retries; pool of up to %d connections",
		ttl(), renewal(), maxGoroutines)
}

func openGoRedis(ctx context.Context, addr string, newLocks func(*redis.Client) func(string) lock) (*client, error) {
	c := redis.NewClient(&redis.Options{Addr: addr, PoolSize: maxGoroutines})
	sent := new(commands)
	c.AddHook(sent)

	if err := c.Ping(ctx).Err(); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return &client{newLock: newLocks(c), requests: sent.Load, close: func() { c.Close() }}, nil
}

// commands counts the commands that a go-redis client sends.
type commands struct{ atomic.Int64 }

func (c *commands) DialHook(next redis.DialHook) redis.DialHook {
	return next
}

func (c *commands) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, command redis.Cmder) error {
		c.Add(1)
		return next(ctx, command)
	}
}

func (c *commands) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}
