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
	config.MaxConns, config.ConnConfig.Tracer = maxGoroutines, sent
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return nil, err
	}
	if err := pool.Ping(ctx); err != nil {
		pool.Close()
		return nil, err
	}
	var held sync.Map // the connections of held locks
	newLock := func(acquire, release string) func(string) lock {
		return func(name string) lock {
			var conn *pgxpool.Conn
			return lock{
				acquire: func(ctx context.Context) (err error) {
					if conn, err = pool.Acquire(ctx); err != nil {
						return err
					}
					if _, err = conn.Exec(ctx, "SELECT "+acquire+"(hashtextextended($1, 0))", name); err != nil {
						conn.Release()
						return err
					}
					held.Store(conn, true)
					return nil
				},
				release: func(ctx context.Context) error {
					held.Delete(conn)
					defer conn.Release()
					var released bool
					err := conn.QueryRow(ctx, "SELECT "+release+"(hashtextextended($1, 0))", name).Scan(&released)
					if err == nil && !released {
						err = errors.New("lock was not held")
					}
					return err
				},
			}
		}
	}
	return &client{
		newLock:     newLock("pg_advisory_lock", "pg_advisory_unlock"),
		newReadLock: newLock("pg_advisory_lock_shared", "pg_advisory_unlock_shared"),
		requests:    sent.Load,
		close: func() {
			held.Range(func(conn, _ any) bool { conn.(*pgxpool.Conn).Release(); return true })
			pool.Close() // blocks until every connection is back in the pool
		},
	}, nil
}

// queries counts the queries that a PostgreSQL client sends.
type queries struct{ atomic.Int64 }

func (q *queries) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	q.Add(1)
	return ctx
}

func (q *queries) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}
