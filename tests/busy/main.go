// Command busy checks that CPU-starved processes keep their locks. It starts an etcd server and
// several processes. Each acquires a lock with a 15 s TTL, and then saturates every CPU with 300
// goroutines. The command exits with status 1 if any lock is lost.
//
//	go run -C tests ./busy
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const (
	goroutines = 300
	ttl        = 15 // seconds
)

var (
	processes = flag.Int("processes", 5, "how many starved processes to run at once")
	members   = flag.Int("members", 1, "size of the etcd cluster")
	length    = flag.Duration("for", 40*time.Second, "how long the processes are busy")
	endpoints = flag.String("hold", "", "be one of the processes, and use these comma-separated `endpoints`")
)

func main() {
	run := runAll
	if flag.Parse(); *endpoints != "" {
		run = hold
	}
	if err := run(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, "busy:", err)
		os.Exit(1)
	}
}

func runAll(ctx context.Context) (err error) {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	cluster, err := etcdtest.Start(ctx, etcdtest.Options{Members: *members})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Close()) }()
	var failed atomic.Int64
	syncutil.For(*processes, *processes, func(int) {
		cmd := exec.CommandContext(ctx, self, "-for", length.String(), "-hold", strings.Join(cluster.Endpoints(), ","))
		if cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr; cmd.Run() != nil {
			failed.Add(1)
		}
	})
	if n := failed.Load(); n > 0 {
		return fmt.Errorf("%d of %d processes failed", n, *processes)
	}
	return nil
}

func hold(ctx context.Context) error {
	client, err := locker.New(strings.Split(*endpoints, ","), 5, ttl, ctx)
	if err != nil {
		return err
	}
	report := client.Lock(fmt.Sprint("busy-", os.Getpid()), locker.DefaultValue, nil)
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
	began, least := time.Now(), report.Remaining()
	for ; time.Since(began) < *length; time.Sleep(ttl * time.Second / 100) {
		if err := report.Cause(); err != nil {
			return fmt.Errorf("after %v: %w", time.Since(began).Round(time.Second), err)
		}
		least = min(least, report.Remaining())
	}
	fmt.Printf("%d goroutines were busy for %v. The lock was never closer to its loss than %v.\n", goroutines, *length, least.Round(100*time.Millisecond))
	return nil
}
