package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// command compares `locker run -try` with `etcdctl lock`. Both run `true` under a free lock, with
// the same endpoints.
func command() {
	rounds := fullOrQuick(300, 10)
	ours := &program{name: "locker", args: []string{"run", "-try", "bench/command/locker", "--", "true"}}
	theirs := &program{name: "etcdctl", args: []string{"lock", "bench/command/etcdctl", "--", "true"}}
	check(alternate(ours, theirs, rounds))

	header("median, ms", "`locker run -try`", "`etcdctl lock`", "ratio")
	times := func(name string, a, b []float64) {
		x, y := median(a), median(b)
		row(name, cell(x, 1), cell(y, 1), cell(x/y, 2))
	}
	times("wall time", ours.wall, theirs.wall)
	times("CPU time", ours.cpu, theirs.cpu)

	// etcdctl's leases expire during later runs, at one proposal each. etcd revokes them twice a
	// second, so they affect too few runs to move a median.
	fmt.Println()
	header("median count per run", "`locker run -try`", "`etcdctl lock`")
	counts := func(name string, a, b []float64) {
		row(name, fmt.Sprint(median(a)), fmt.Sprint(median(b)))
	}
	counts("Raft proposals", ours.proposals, theirs.proposals)
	counts("leases left to expire", ours.leases, theirs.leases)
}

// A program is a command line and its results, one for each run.
type program struct {
	name string
	args []string

	wall, cpu         []float64 // in ms; the CPU time includes child processes
	proposals, leases []float64
}

// alternate builds both programs and runs them in turns.
func alternate(ours, theirs *program, rounds int) (err error) {
	dir, err := os.MkdirTemp("", "locker-bench-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()

	// locker is built in the root module, so that it gets the dependencies that its users get.
	err = errors.Join(
		build(dir, ours.name, "..", "./cmd/locker"),
		build(dir, theirs.name, ".", "go.etcd.io/etcd/etcdctl/v3"),
	)
	if err != nil {
		return err
	}

	client, err := clientv3.New(etcd)
	if err != nil {
		return fmt.Errorf("connect to etcd: %w", err)
	}
	defer client.Close()

	for range rounds {
		if err := errors.Join(ours.run(dir, client), theirs.run(dir, client)); err != nil {
			return err
		}
	}
	return nil
}

// build compiles a package of the module in the given directory. Like the releases of locker, it
// doesn't use cgo.
func build(dir, name, module, pkg string) error {
	cmd := exec.Command("go", "build", "-C", module, "-o", filepath.Join(dir, name), pkg)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build %s: %w\n%s", name, err, out)
	}
	return nil
}

// run runs the program once and records the results.
func (p *program) run(dir string, client *clientv3.Client) error {
	cmd := exec.Command(filepath.Join(dir, p.name), p.args...)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "ETCDCTL_ENDPOINTS=" + strings.Join(etcd.Endpoints, ",")}
	cmd.Stderr = os.Stderr

	before, err := readCounters(client)
	if err != nil {
		return err
	}

	began := time.Now()
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("run %s: %w", p.name, err)
	}
	took := time.Since(began)

	after, err := readCounters(client)
	if err != nil {
		return err
	}

	cpu := cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	p.wall = append(p.wall, milliseconds(took))
	p.cpu = append(p.cpu, milliseconds(cpu))
	p.proposals = append(p.proposals, float64(after.raftIndex-before.raftIndex))
	p.leases = append(p.leases, float64(after.leases-before.leases))
	return nil
}

// counters are the totals of the cluster that a run changes.
type counters struct {
	raftIndex uint64
	leases    int
}

func readCounters(client *clientv3.Client) (c counters, err error) {
	for _, endpoint := range etcd.Endpoints { // a follower's index may lag behind the leader's
		status, err := client.Status(ctx, endpoint)
		if err != nil {
			return c, fmt.Errorf("read the status of %s: %w", endpoint, err)
		}
		c.raftIndex = max(c.raftIndex, status.RaftIndex)
	}

	list, err := client.Leases(ctx)
	if err != nil {
		return c, fmt.Errorf("list the leases: %w", err)
	}
	c.leases = len(list.Leases)
	return c, nil
}
