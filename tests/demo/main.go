// Command demo is a guided tour of locker. It starts a three-member etcd cluster, or uses the one
// given by -endpoints, and verifies every step that it prints. If a check fails, it reports what
// went wrong and exits with status 1. It leaves no keys or processes behind.
//
//	go run -C tests ./demo
//	go run -C tests ./demo -endpoints 127.0.0.1:2379,127.0.0.1:2380,127.0.0.1:2381
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

const (
	timeout  = 5 // in seconds, like the TTLs
	ttl      = 8
	shortTTL = 2 // for the process that gets killed

	// patience is the deadline for the whole demo. It is far more than a slow machine needs.
	patience = 45 * time.Second
)

const usage = `Usage: go run -C tests ./demo [-endpoints addresses]

The demo walks through locking, handoff, fencing and crash recovery on a real etcd
cluster, and verifies each step. It exits with status 1 if a check fails.

`

func main() {
	if len(os.Args) == 4 && os.Args[1] == "holder" {
		endpoints := strings.Split(os.Args[2], ",")
		name := os.Args[3]
		exit(hold(endpoints, name))
	}

	endpoints := flag.String("endpoints", "",
		"comma-separated `addresses` of an existing etcd cluster (default: start a temporary cluster)")
	flag.Usage = func() {
		fmt.Fprint(os.Stderr, usage)
		flag.PrintDefaults()
	}
	flag.Parse()
	if flag.NArg() > 0 {
		exit(fmt.Errorf("unexpected argument %q", flag.Arg(0)))
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	addresses := strings.FieldsFunc(*endpoints, func(r rune) bool { return r == ',' })
	exit(run(ctx, addresses))
}

func exit(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "demo:", err)
		os.Exit(1)
	}
	os.Exit(0)
}

// A demo has two clients, A and B, connected to the same cluster.
type demo struct {
	began     time.Time
	cluster   *etcdtest.Cluster // nil with -endpoints
	endpoints []string
	etcd      *clientv3.Client // for inspecting keys directly
	a, b      locker.Client
	prefix    string  // prepended to every lock name
	tokens    []int64 // the fencing tokens of all acquisitions, in order
}

// run plays the scenes in order and stops at the first failed check.
func run(ctx context.Context, endpoints []string) (err error) {
	d := &demo{
		endpoints: endpoints,
		prefix:    fmt.Sprintf("locker-demo-%d-%d/", os.Getpid(), time.Now().UnixNano()),
	}
	if len(endpoints) == 0 {
		fmt.Println("Starting a three-member etcd cluster. The first run builds etcd, which takes a minute or two.")
		d.cluster, err = etcdtest.Start(ctx, etcdtest.Options{Members: 3})
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, d.cluster.Close()) }()
		d.endpoints = d.cluster.Endpoints()
	}

	d.began = time.Now()
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()

	d.etcd, err = clientv3.New(clientv3.Config{Endpoints: d.endpoints, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer d.etcd.Close()

	for _, client := range []*locker.Client{&d.a, &d.b} {
		*client, err = locker.New(d.endpoints, timeout, ttl, ctx)
		if err != nil {
			return err
		}
		defer client.Close()
	}
	d.say("clients A and B are connected to etcd at %s", strings.Join(d.endpoints, ", "))

	for _, scene := range []func(context.Context) error{
		d.mutualExclusion,
		d.release,
		d.handoff,
		d.holderKilled,
		d.memberKilled,
		d.tokensIncrease,
		d.nothingLeft,
	} {
		if err := scene(ctx); err != nil {
			return fmt.Errorf("after %.1f s: %w", time.Since(d.began).Seconds(), err)
		}
	}
	return nil
}

// scene prints the title of a scene.
func scene(title string) { fmt.Printf("\n%s\n", title) }

// say prints an event, prefixed with the time since the demo started.
func (d *demo) say(format string, args ...any) {
	fmt.Printf("%7.3f s  %s\n", time.Since(d.began).Seconds(), fmt.Sprintf(format, args...))
}
