// Command busy checks that CPU-starved processes keep their locks. It starts an etcd server and
// several processes. Each acquires a lock with a 15 s TTL, and then saturates every CPU. The
// command exits with status 1 if any lock is lost. It also does if nearly all keepalives wait for a
// CPU inside gRPC, which uses up the margin that a busier process needs.
//
//	go run -C tests ./busy
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const (
	ttl = 15 // seconds

	// promisedLoad is a number of busy goroutines per CPU. Go preempts each after about 20 ms, so
	// they wait about 1.6 s for their next turn. The manual's limit is 2 s.
	promisedLoad = 80

	// maxSendDelay is longer than the operating system makes a thread wait, and much shorter than a
	// turn of all busy goroutines.
	maxSendDelay = 400 * time.Millisecond

	// maxDelayed is the share of keepalives that may take longer. It is about 0.5 with the padding
	// that makes gRPC flush them, and 0.9 without.
	maxDelayed = 0.75
)

// An outcome is what a process prints, as JSON, if it has kept its lock.
type outcome struct {
	Margin        time.Duration // the closest that the lock came to its loss
	Sent, Delayed int64         // keepalives
}

var (
	processes  = flag.Int("processes", 5, "how many starved processes to run at once")
	goroutines = flag.Int("goroutines", promisedLoad, "busy goroutines per CPU in each process")
	members    = flag.Int("members", 1, "size of the etcd cluster")
	length     = flag.Duration("for", 40*time.Second, "how long the processes are busy")
	endpoints  = flag.String("hold", "", "be one of the processes, and use these comma-separated `endpoints`")
)

func main() {
	flag.Parse()
	run := runAll
	if *endpoints != "" {
		run = hold
	}

	if err := run(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, "busy:", err)
		os.Exit(1)
	}
}

// runAll starts a cluster and the starved processes, and judges their outcomes.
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

	args := []string{
		"-for", length.String(),
		"-goroutines", fmt.Sprint(*goroutines),
		"-hold", strings.Join(cluster.Endpoints(), ","),
	}
	outcomes := make([]outcome, *processes)
	var failed atomic.Int64
	syncutil.For(*processes, *processes, func(i int) {
		cmd := exec.CommandContext(ctx, self, args...)
		cmd.Stderr = os.Stderr
		output, err := cmd.Output()
		if err == nil {
			err = json.Unmarshal(output, &outcomes[i])
		}
		if err != nil {
			failed.Add(1)
		}
	})

	if n := failed.Load(); n > 0 {
		return fmt.Errorf("%d of %d processes failed", n, *processes)
	}
	return judge(outcomes)
}

// judge prints a summary, and returns an error if too many keepalives were delayed. One process
// sends too few of them to tell.
func judge(outcomes []outcome) error {
	total := outcome{Margin: ttl * time.Second}
	for _, o := range outcomes {
		total.Margin = min(total.Margin, o.Margin)
		total.Sent += o.Sent
		total.Delayed += o.Delayed
	}

	fmt.Printf("No lock came closer to its loss than %v. %d of %d keepalives waited for a CPU inside gRPC.\n",
		total.Margin.Round(100*time.Millisecond), total.Delayed, total.Sent)
	if float64(total.Delayed) >= maxDelayed*float64(total.Sent) {
		return errors.New("too few keepalives left their process immediately")
	}
	return nil
}

// hold is the main function of a starved process. It prints an outcome if it keeps its lock.
func hold(ctx context.Context) error {
	var keepalives sendTimer
	config := clientv3.Config{Endpoints: strings.Split(*endpoints, ","), DialOptions: keepalives.dialOptions()}
	client, err := locker.NewFromConfig(ctx, config, ttl)
	if err != nil {
		return err
	}

	report := client.Lock(fmt.Sprint("busy-", os.Getpid()), locker.DefaultValue, nil)
	if report.Err != nil {
		return report.Err
	}

	saturateCPUs()

	const sampleInterval = ttl * time.Second / 100
	margin := report.Remaining()
	began := time.Now()
	for time.Since(began) < *length {
		if err := report.Cause(); err != nil {
			return fmt.Errorf("after %v: %w", time.Since(began).Round(time.Second), err)
		}
		margin = min(margin, report.Remaining())
		time.Sleep(sampleInterval)
	}

	return json.NewEncoder(os.Stdout).Encode(outcome{
		Margin:  margin,
		Sent:    keepalives.sent.Load(),
		Delayed: keepalives.delayed.Load(),
	})
}

// saturateCPUs starts the busy goroutines, which run until the process exits.
func saturateCPUs() {
	var work atomic.Int64
	for range *goroutines * runtime.GOMAXPROCS(0) {
		go func() {
			for work.Add(1) != 0 {
			}
		}()
	}
}
