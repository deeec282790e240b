// Command cluster runs a real etcd cluster on free loopback ports, with one process per member, for
// tests that inject failures.
//
//	cluster [-members 3] [-etcd a,b,c] [-dir D] [-heartbeat T] [-election T]
//		[-partitions] [-delay T] [-split-http] [-- etcd's own flags]
//
// Without -etcd, the members run the binary named by LOCKER_ETCD, or else the built-in etcd.
//
// Once every member responds and has a leader, cluster prints one line of JSON:
// {"endpoints":[...],"plaintext":[...],"metrics":[...],"pids":[...],"dir":...}. The plaintext
// endpoints serve gRPC, and the metrics endpoints serve HTTP. Neither ever uses TLS.
//
// It then reads the following commands from standard input, one per line. When a command has taken
// effect, it prints {"ok":true,...}, and if the command fails, it prints {"error":"..."}. I is a
// member's index, or a list such as 0,1,2.
//
//	kill I         SIGKILL
//	stop I         SIGTERM
//	freeze I       SIGSTOP
//	thaw I         SIGCONT
//	start I        restart with the same data; a member responds only once there is quorum
//	start I PATH   like start, but switch to another etcd binary ("self" is the built-in one)
//	wipe I         replace a stopped member with a new one that has an empty data directory
//	learner I      like wipe, but the new member is a learner
//	isolate I      partition from all other members in both directions (requires -partitions)
//	join I         undo isolate
//	leader         wait for a leader that is neither frozen nor isolated: {"ok":true,"leader":I}
//
// On EOF, SIGINT or SIGTERM, cluster kills all members and removes its temporary directory. On
// Linux, the members also die if cluster itself is killed.
package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"runtime"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

// These timeouts only guard against hangs. They are generous because replacing a member can take
// more than a minute on a busy machine.
const (
	startTimeout   = 2 * time.Minute
	commandTimeout = 2 * time.Minute
)

func main() {
	if len(os.Args) > 1 && os.Args[1] == "member" {
		etcdmain.Main(append(os.Args[:1], os.Args[2:]...))
		return
	}

	// The kernel kills a member when the thread that started it exits (see dieWithParent), so stay
	// on the main thread, which lives as long as the process.
	runtime.LockOSThread()

	opts := parseFlags()
	if err := run(opts); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func parseFlags() options {
	var opts options
	flag.IntVar(&opts.members, "members", 3, "number of members")
	etcd := flag.String("etcd", cmp.Or(os.Getenv("LOCKER_ETCD"), "self"),
		"comma-separated etcd binaries, assigned to the members in turn; self is the built-in server")
	flag.StringVar(&opts.dir, "dir", "", "keep data and logs here (default: a temporary directory)")
	flag.DurationVar(&opts.heartbeat, "heartbeat", 100*time.Millisecond, "heartbeat interval")
	flag.DurationVar(&opts.election, "election", time.Second, "election timeout")
	flag.DurationVar(&opts.delay, "delay", 0, "delay peer traffic by this `time` in each direction")
	flag.BoolVar(&opts.partitions, "partitions", false, "route peer traffic so that isolate and join work")
	flag.BoolVar(&opts.splitHTTP, "split-http", false,
		"serve HTTP and gRPC on separate ports, as etcd recommends for production")

	flag.Usage = func() {
		fmt.Fprintln(flag.CommandLine.Output(), "Usage: cluster [flags] [-- etcd's own flags]")
		flag.PrintDefaults()
		fmt.Fprintln(flag.CommandLine.Output(), "The command then reads lines such as \"kill 0\" from standard input. \"go doc ./cluster\" lists them.")
	}
	flag.Parse()

	opts.etcd = strings.Split(*etcd, ",")
	opts.flags = flag.Args()
	return opts
}

// run starts a cluster, executes the commands on standard input, and shuts the cluster down.
func run(opts options) error {
	// If the reader of standard output goes away, get a write error instead of being killed, so
	// that run can still clean up.
	signal.Ignore(syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	lines := make(chan string)
	go func() { // may run until the process exits, since reading stdin can't be interrupted
		defer cancel()
		readLines(ctx, lines)
	}()

	c, err := start(ctx, opts)
	if err != nil {
		if ctx.Err() != nil {
			return nil // told to shut down while starting
		}
		return err
	}

	err = serve(ctx, c, lines)
	return errors.Join(err, c.close())
}

// readLines sends the lines of standard input until EOF, or until the context is done.
func readLines(ctx context.Context, lines chan<- string) {
	in := bufio.NewScanner(os.Stdin)
	for in.Scan() {
		select {
		case lines <- in.Text():
		case <-ctx.Done():
			return
		}
	}
}

// serve describes the cluster, and then responds to commands until the context is done.
func serve(ctx context.Context, c *cluster, lines <-chan string) error {
	out := json.NewEncoder(os.Stdout)
	if err := out.Encode(c.describe()); err != nil {
		return err
	}

	for {
		select {
		case line := <-lines:
			response := execute(ctx, c, line)
			if err := out.Encode(response); err != nil {
				return err
			}
		case <-ctx.Done():
			return nil
		}
	}
}

// execute runs one command with a timeout, and returns the response to print.
func execute(ctx context.Context, c *cluster, line string) map[string]any {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	result, err := c.do(ctx, line)
	if err != nil {
		return map[string]any{"error": err.Error()}
	}

	if result == nil {
		result = map[string]any{}
	}
	result["ok"] = true
	return result
}
