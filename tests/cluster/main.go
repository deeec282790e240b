// Command cluster runs real etcd members as processes on free loopback ports, for tests that must
// break a cluster.
//
//	cluster [-members 3] [-etcd a,b,c] [-dir D] [-heartbeat T] [-election T] [-partitions] [-- etcd's own flags]
//
// Without -etcd the members run the binary that LOCKER_ETCD names. The default is the built-in
// etcd.
//
// When all members answer and have a leader, the command prints one line of JSON:
// {"endpoints":[...],"pids":[...],"dir":...}. Then it reads these lines from standard input. It
// answers each when it has taken effect, with {"ok":true,...} or {"error":"..."}. I is the index of
// a member, or several: 0,1,2.
//
//	kill I         SIGKILL
//	stop I         SIGTERM
//	freeze I       SIGSTOP
//	thaw I         SIGCONT
//	start I        start again with the same data; a member answers only when a quorum is up
//	start I PATH   the same with another etcd binary ("self": the built-in one), which it keeps
//	wipe I         replace a dead member by a new one with an empty disk
//	learner I      the same, but the new one is a learner
//	isolate I      cut off from every other member, both ways (with -partitions)
//	join I         end of isolate
//	leader         wait for a leader that is neither frozen nor isolated: {"ok":true,"leader":I}
//
// At the end of standard input, and on SIGINT or SIGTERM, the command kills all members and removes
// the temporary directory. On Linux the members also end if this process is killed.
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

// These limits end what hangs. On a busy machine the replacement of a member may take more than a
// minute.
const (
	startTimeout   = 2 * time.Minute
	commandTimeout = 2 * time.Minute
)

func main() {
	if len(os.Args) > 1 && os.Args[1] == "member" {
		etcdmain.Main(append(os.Args[:1], os.Args[2:]...))
		return
	}
	// The kernel kills a member when the thread that started it ends. This thread lasts as long as
	// the process.
	runtime.LockOSThread()

	var opts options
	flag.IntVar(&opts.members, "members", 3, "number of members")
	etcd := flag.String("etcd", cmp.Or(os.Getenv("LOCKER_ETCD"), "self"), "comma-separated etcd binaries, assigned to the members in turn; self is the built-in server")
	flag.StringVar(&opts.dir, "dir", "", "keep data and logs here (default: a temporary directory)")
	flag.DurationVar(&opts.heartbeat, "heartbeat", 100*time.Millisecond, "heartbeat interval")
	flag.DurationVar(&opts.election, "election", time.Second, "election timeout")
	flag.BoolVar(&opts.partitions, "partitions", false, "route peer traffic so that isolate and join work")
	flag.Usage = func() {
		fmt.Fprintln(flag.CommandLine.Output(), "Usage: cluster [flags] [-- etcd's own flags]")
		flag.PrintDefaults()
		fmt.Fprintln(flag.CommandLine.Output(), "The command then reads lines such as \"kill 0\" from standard input. \"go doc ./cluster\" lists them.")
	}
	flag.Parse()
	opts.etcd, opts.flags = strings.Split(*etcd, ","), flag.Args()

	if err := run(opts); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// run starts a cluster, carries out the lines of standard input, and ends the cluster.
func run(opts options) error {
	// Without a reader, a write to standard output returns an error, so that run can clean up.
	signal.Ignore(syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	lines := make(chan string)
	go func() { // ends with the process: a read of standard input cannot be interrupted
		defer cancel()
		for in := bufio.NewScanner(os.Stdin); in.Scan(); {
			select {
			case lines <- in.Text():
			case <-ctx.Done():
				return
			}
		}
	}()

	c, err := start(ctx, opts)
	if err != nil {
		if ctx.Err() != nil {
			return nil
		}
		return err
	}
	out := json.NewEncoder(os.Stdout)
	err = out.Encode(c.describe())
	for err == nil {
		select {
		case line := <-lines:
			err = out.Encode(execute(ctx, c, line))
			continue
		case <-ctx.Done():
		}
		break
	}
	return errors.Join(err, c.close())
}

// execute carries out one line, and returns the answer.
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
