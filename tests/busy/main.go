// Command busy checks that a CPU-starved process keeps its lock. It starts an etcd server, acquires
// a lock with a 15 s TTL, and saturates every CPU with 300 goroutines for 40 s. It exits with
// status 1 if the lock is lost.
//
//	go run -C tests ./busy
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

const (
	goroutines = 300
	ttl        = 15 // seconds
	length     = 40 * time.Second
)

func main() {
	if err := run(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, "busy:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context) (err error) {
	cluster, err := etcdtest.Start(ctx, etcdtest.Options{Members: 1})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Close()) }()
	client, err := locker.New(cluster.Endpoints(), 5, ttl, ctx)
	if err != nil {
		return err
	}
	report := client.Lock("busy", locker.DefaultValue, nil)
	if report.Err != nil {
		return report.Err
	}
	var work atomic.Int64
	for range goroutines {
		go func() { // runs until the process exits
			for work.Add(1) != 0 {
			}
		}()
	}
	least := report.Remaining()
	for end := time.Now().Add(length); time.Now().Before(end); time.Sleep(ttl * time.Second / 100) {
		if err := report.Cause(); err != nil {
			return err
		}
		least = min(least, report.Remaining())
	}
	fmt.Printf("%d goroutines were busy for %v. The lock was never closer to its loss than %v.\n", goroutines, length, least.Round(100*time.Millisecond))
	return nil
}
