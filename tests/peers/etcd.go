package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"

	"github.com/PumpkinSeed/locker"
)

const etcdModule = "go.etcd.io/etcd/client/v3"

func lockerPeer(b backend) peer {
	return peer{
		library:  "locker",
		modules:  []string{"github.com/PumpkinSeed/locker", etcdModule},
		settings: etcdSettings(),
		shared:   true,
		server:   b,
		connect:  func(ctx context.Context) (*client, error) { return openLocker(ctx, b.Addrs) },
	}
}

func openLocker(ctx context.Context, endpoints []string) (*client, error) {
	config, sent := etcdConfig(endpoints)
	c, err := locker.NewFromConfig(ctx, config, int64(ttl().Seconds()))
	if err != nil {
		return nil, err
	}

	newLock := func(wait func(context.Context) locker.Report) lock {
		var r locker.Report
		return lock{
			acquire: func(ctx context.Context) error {
				r = wait(ctx)
				return r.Err
			},
			release: func(context.Context) error { return r.Unlock() },
		}
	}
	return &client{
		newLock: func(name string) lock {
			return newLock(func(ctx context.Context) locker.Report { return c.LockWait(ctx, name, "peers", nil) })
		},
		newReadLock: func(name string) lock {
			return newLock(func(ctx context.Context) locker.Report { return c.ReadLock(name).LockWait(ctx, "peers") })
		},
		requests: sent.messages.Load,
		close:    func() { c.Close() },
	}, nil
}

func mutexPeer(b backend) peer {
	return peer{
		library:  "etcd's `Mutex`",
		modules:  []string{etcdModule},
		settings: etcdSettings() + "; one session per client",
		server:   b,
		connect:  func(ctx context.Context) (*client, error) { return openMutex(ctx, b.Addrs) },
	}
}

// openMutex creates one session for all of the client's locks, so that no acquisition pays for a
// lease grant.
func openMutex(ctx context.Context, endpoints []string) (*client, error) {
	config, sent := etcdConfig(endpoints)
	// A canceled Mutex.Lock cleans up under the client's context, and would block forever if Ctrl-C
	// has already stopped etcd.
	config.Context = ctx
	cli, err := clientv3.New(config)
	if err != nil {
		return nil, err
	}
	session, err := concurrency.NewSession(cli, concurrency.WithTTL(int(ttl().Seconds())))
	if err != nil {
		return nil, errors.Join(err, cli.Close())
	}

	return &client{
		newLock: func(name string) lock {
			m := concurrency.NewMutex(session, name)
			return lock{acquire: m.Lock, release: m.Unlock}
		},
		requests: sent.messages.Load,
		close: func() {
			session.Close()
			cli.Close()
		},
	}, nil
}

// etcdConfig returns locker's default configuration, which Mutex gets too, and counts its requests.
func etcdConfig(endpoints []string) (clientv3.Config, *counter) {
	sent := new(counter)
	config := locker.Config(endpoints, 5*time.Second)
	config.DialOptions = append(config.DialOptions, grpc.WithStatsHandler(sent))
	return config, sent
}

func etcdSettings() string {
	return fmt.Sprintf("TTL %v, renewed every %v; given all endpoints; gRPC keepalive ping after %v idle",
		ttl(), renewal(), locker.Config(nil, 0).DialKeepAliveTime)
}

// A counter counts the gRPC messages that an etcd client sends, including those on streams.
type counter struct{ messages atomic.Int64 }

func (c *counter) HandleRPC(_ context.Context, s stats.RPCStats) {
	if _, sent := s.(*stats.OutPayload); sent {
		c.messages.Add(1)
	}
}

func (c *counter) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (c *counter) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (c *counter) HandleConn(context.Context, stats.ConnStats)                       {}
