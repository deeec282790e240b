package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

func advisoryPeer(b backend) peer {
	return peer{
		library:  "advisory lock",
		modules:  []string{"github.com/jackc/pgx/v5"},
		settings: fmt.Sprintf("session-level locks, no TTL or renewal; pool of up to %d connections, one per acquisition", maxGoroutines),
		shared:   true,
		server:   b,
		connect:  func(ctx context.Context) (*client, error) { return openAdvisory(ctx, b.Addrs[0]) },
	}
}

// openAdvisory uses session-level locks, because a lock is often held for longer than a transaction
// should last. One connection can hold thousands of advisory locks (max_locks_per_transaction sizes
// the server's shared lock table), but a wait blocks its connection. Since any acquisition may have
// to wait, each one takes a connection from the pool and keeps it until the lock is released.
func openAdvisory(ctx context.Context, url string) (*client, error) {
	config, err := pgxpool.ParseConfig(url)
	if err != nil {
		return nil, err
	}
	sent := new(queries)
	config.ConnConfig.Tracer = sent
	config.MaxConns = maxGoroutines

	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return nil, err
	}
	if err := pool.Ping(ctx); err != nil {
		pool.Close()
		return nil, err
	}

	locks := &advisoryLocks{pool: pool}
	return &client{
		newLock:     locks.exclusive,
		newReadLock: locks.shared,
		requests:    sent.Load,
		close:       locks.close,
	}, nil
}

// advisoryLocks creates locks that share a connection pool.
type advisoryLocks struct {
	pool *pgxpool.Pool
	held sync.Map // its keys are the connections of held locks
}

func (a *advisoryLocks) exclusive(name string) lock {
	return a.newLock(name, "pg_advisory_lock", "pg_advisory_unlock")
}

func (a *advisoryLocks) shared(name string) lock {
	return a.newLock(name, "pg_advisory_lock_shared", "pg_advisory_unlock_shared")
}

// newLock returns a lock that calls the given SQL functions.
func (a *advisoryLocks) newLock(name, lockFunc, unlockFunc string) lock {
	var conn *pgxpool.Conn

	acquire := func(ctx context.Context) (err error) {
		conn, err = a.pool.Acquire(ctx)
		if err != nil {
			return err
		}

		_, err = conn.Exec(ctx, "SELECT "+lockFunc+"(hashtextextended($1, 0))", name)
		if err != nil {
			conn.Release()
			return err
		}
		a.held.Store(conn, true)
		return nil
	}

	release := func(ctx context.Context) error {
		a.held.Delete(conn)
		defer conn.Release()

		var released bool
		err := conn.QueryRow(ctx, "SELECT "+unlockFunc+"(hashtextextended($1, 0))", name).Scan(&released)
		if err == nil && !released {
			return errors.New("lock was not held")
		}
		return err
	}

	return lock{acquire: acquire, release: release}
}

func (a *advisoryLocks) close() {
	for conn := range a.held.Range {
		conn.(*pgxpool.Conn).Release()
	}
	a.pool.Close() // blocks until every connection is back in the pool
}

// queries counts the queries that a PostgreSQL client sends.
type queries struct{ atomic.Int64 }

func (q *queries) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	q.Add(1)
	return ctx
}

func (q *queries) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}
