// Command bench prints the results in README.md, and those for a slow or failing cluster in
// docs/performance.md:
//
//	go run -C tests ./bench [-quick] [-only TABLE]
//
// It starts a three-member cluster on the same machine as the clients, and for some tables a
// one-member cluster too. It alternates between the implementations that it compares. Look at the
// ratios, because the absolute numbers depend on the machine.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"log/slog"
	"os"
	"regexp"
	"runtime/pprof"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

var (
	ctx     = context.Background()
	etcd    clientv3.Config // used by all clients
	quick   = flag.Bool("quick", false, "run a short smoke test whose results are not meaningful")
	only    = flag.String("only", "", "print one table: pairs, contended, handover, drain, readers, blocked, semaphores, shares, listing, heap, held, waits, clients, followed, replicas, command or degraded")
	rows    = flag.String("rows", "", "in the tables pairs, contended and degraded, print only the cases that match this `regexp`")
	server  = flag.String("etcd", "", "in the table degraded, run this etcd `binary` instead of the built-in one")
	login   = flag.Bool("login", false, "in the table degraded, enable authentication")
	profile = flag.String("cpuprofile", "", "write a CPU profile of the clients to this `file`")
)

// tables lists what the program prints, in order.
var tables = []struct {
	name  string
	print func()
}{
	{"pairs", pairs},
	{"contended", contended},
	{"handover", handover},
	{"drain", drain},
	{"readers", readers},
	{"blocked", blockedReaders},
	{"semaphores", semaphores},
	{"shares", shares},
	{"listing", listing},
	{"command", command},
	{"heap", heap},
	{"held", sizes(100_000, held)},
	{"waits", sizes(10_000, waits)},
	{"clients", sizes(300, waitingClients)},
	{"followed", sizes(50_000, followed)},
	{"replicas", sizes(16_384, replicas)},
	{"degraded", degraded},
}

func main() {
	slog.SetLogLoggerLevel(slog.LevelError) // warnings about injected failures would break up a table

	flag.Parse()
	if *profile != "" {
		f, err := os.Create(*profile)
		check(err)
		check(pprof.StartCPUProfile(f))
		defer func() {
			pprof.StopCPUProfile()
			check(f.Close())
		}()
	}

	cluster, err := etcdtest.Start(ctx, etcdtest.Options{Members: 3})
	check(err)
	etcd = configOf(cluster)

	for _, table := range tables {
		if *only == "" || *only == table.name {
			fmt.Println()
			table.print()
		}
	}

	check(cluster.Close())
}

// fullOrQuick returns the value for a full run, or the one for -quick.
func fullOrQuick[T any](full, short T) T {
	if *quick {
		return short
	}
	return full
}

// selected reports whether a case matches -rows.
func selected(name string) bool { return regexp.MustCompile(*rows).MatchString(name) }

// configOf returns locker's default configuration for a cluster. The baselines use it too.
func configOf(c *etcdtest.Cluster) clientv3.Config {
	return locker.Config(c.Endpoints(), requestTimeout)
}

// check exits if err is non-nil. The cluster shuts down with the process.
func check(err error) {
	if err != nil {
		log.Fatal("bench: ", err)
	}
}

// header and row print a Markdown table.
func header(cells ...string) {
	row(cells...)
	fmt.Println(strings.Repeat("|---", len(cells)) + "|")
}

func row(cells ...string) { fmt.Println("| " + strings.Join(cells, " | ") + " |") }

// cell formats a result with the given number of decimal places.
func cell(value float64, decimals int) string { return fmt.Sprintf("%.*f", decimals, value) }

// quantile sorts the values, and returns the one that a share q of them precede.
func quantile(values []float64, q float64) float64 {
	slices.Sort(values)
	return values[int(q*float64(len(values)))]
}

func median(values []float64) float64 { return quantile(values, 0.5) }

func milliseconds(d time.Duration) float64 { return d.Seconds() * 1000 }
