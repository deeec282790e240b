// Package etcdtest runs real etcd clusters for tests, and injects network faults between them and
// their clients.
package etcdtest

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Options configures a cluster. The zero value is three members with etcd's default settings.
type Options struct {
	Members    int
	Etcd       []string // etcd binaries, assigned round-robin; default "self", the built-in one
	Dir        string   // for data and logs, which are kept; default a temporary directory
	Heartbeat  time.Duration
	Election   time.Duration
	Partitions bool          // enables Isolate and Join
	Delay      time.Duration // added to traffic between members, in each direction
	SplitHTTP  bool          // serves HTTP only on MetricsEndpoints, as etcd recommends
	Flags      []string      // extra etcd flags for every member
}

// args returns the arguments for the cluster program.
func (o Options) args() []string {
	var args []string
	add := func(name, value string, isSet bool) {
		if isSet {
			args = append(args, "-"+name+"="+value)
		}
	}

	add("members", strconv.Itoa(o.Members), o.Members != 0)
	add("etcd", strings.Join(o.Etcd, ","), len(o.Etcd) != 0)
	add("dir", o.Dir, o.Dir != "")
	add("heartbeat", o.Heartbeat.String(), o.Heartbeat != 0)
	add("election", o.Election.String(), o.Election != 0)
	add("delay", o.Delay.String(), o.Delay != 0)
	add("partitions", "true", o.Partitions)
	add("split-http", "true", o.SplitHTTP)

	args = append(args, "--")
	return append(args, o.Flags...)
}

// A Cluster is a running cluster of real etcd members on loopback ports, managed by the program in
// tests/cluster. Its fault methods block until they have taken effect. They are safe for concurrent
// use, and run one at a time.
type Cluster struct {
	cmd       *exec.Cmd
	stderr    *bytes.Buffer // read only after cmd.Wait
	stdin     io.WriteCloser
	endpoints []string
	plaintext []string
	metrics   []string
	dir       string

	mu     sync.Mutex // held from sending a command until its response is read
	stdout *bufio.Reader
}

// A response is one line of output from the cluster program.
type response struct {
	Endpoints []string `json:"endpoints"`
	Plaintext []string `json:"plaintext"`
	Metrics   []string `json:"metrics"`
	Dir       string   `json:"dir"`
	Leader    int      `json:"leader"`
	Error     string   `json:"error"`
}

// Start builds the cluster program and starts a cluster. ctx bounds the startup but not the build,
// which takes a minute or two the first time. The cluster stops when [Cluster.Close] is called or
// this process exits, even if it is killed.
func Start(ctx context.Context, opts Options) (*Cluster, error) {
	c, err := launch(opts)
	if err != nil {
		return nil, fmt.Errorf("start cluster: %w", err)
	}

	// The program exits when its input is closed, which also ends the read.
	stop := context.AfterFunc(ctx, func() { c.stdin.Close() })
	ready, err := c.read()
	canceled := !stop()
	if canceled || err != nil {
		ctxErr := ctx.Err()
		closeErr := c.Close()
		return nil, fmt.Errorf("start cluster: %w", errors.Join(ctxErr, err, closeErr))
	}

	c.endpoints = ready.Endpoints
	c.plaintext = ready.Plaintext
	c.metrics = ready.Metrics
	c.dir = ready.Dir
	return c, nil
}

// launch builds and starts the cluster program, without waiting for its members.
func launch(opts Options) (*Cluster, error) {
	program, err := build()
	if err != nil {
		return nil, err
	}

	cmd := exec.Command(program, opts.args()...)
	stderr := new(bytes.Buffer)
	cmd.Stderr = stderr
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}

	if err := cmd.Start(); err != nil {
		return nil, err
	}
	return &Cluster{cmd: cmd, stderr: stderr, stdin: stdin, stdout: bufio.NewReader(stdout)}, nil
}

// New starts a cluster that is closed when the test ends.
func New(t testing.TB, opts Options) *Cluster {
	t.Helper()
	c, err := Start(t.Context(), opts)
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	return c
}

// Connect returns an etcd client that logs nothing and is closed when the test ends.
func Connect(t testing.TB, endpoints []string) *clientv3.Client {
	t.Helper()
	nopLogger := clientv3.NewCtxClient(context.Background()).GetLogger()
	cli, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: nopLogger})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { cli.Close() })
	return cli
}

// Endpoints returns the client URLs of all members, in order.
func (c *Cluster) Endpoints() []string { return c.endpoints }

// PlaintextEndpoints returns a second client URL for each member, which never uses TLS.
func (c *Cluster) PlaintextEndpoints() []string { return c.plaintext }

// MetricsEndpoints returns a URL for each member that works with [Metrics] in any configuration.
func (c *Cluster) MetricsEndpoints() []string { return c.metrics }

// Log returns the warnings and errors that a member has logged so far, one JSON object per line.
func (c *Cluster) Log(member int) (string, error) {
	text, err := os.ReadFile(filepath.Join(c.dir, fmt.Sprintf("m%d.log", member)))
	return string(text), err
}

// Kill kills members with SIGKILL.
func (c *Cluster) Kill(members ...int) error { return c.do("kill", members...) }

// Stop shuts members down gracefully with SIGTERM.
func (c *Cluster) Stop(members ...int) error { return c.do("stop", members...) }

// Freeze pauses members with SIGSTOP.
func (c *Cluster) Freeze(members ...int) error { return c.do("freeze", members...) }

// Thaw resumes frozen members.
func (c *Cluster) Thaw(members ...int) error { return c.do("thaw", members...) }

// Start restarts members that are down, with their existing data, and waits until they respond. A
// member responds only with quorum, so start enough members in one call.
func (c *Cluster) Start(members ...int) error { return c.do("start", members...) }

// StartWith is like [Cluster.Start], but switches the member to another etcd binary from now on.
func (c *Cluster) StartWith(member int, path string) error {
	_, err := c.roundTrip(fmt.Sprintf("start %d %s", member, path))
	return err
}

// Wipe replaces a member that is down with a new one that has the same addresses and no data.
func (c *Cluster) Wipe(member int) error { return c.do("wipe", member) }

// Learner is like [Cluster.Wipe], but the new member is a learner.
func (c *Cluster) Learner(member int) error { return c.do("learner", member) }

// Isolate partitions members from every other member, in both directions. Clients can still reach
// them. It requires Options.Partitions.
func (c *Cluster) Isolate(members ...int) error { return c.do("isolate", members...) }

// Join undoes [Cluster.Isolate].
func (c *Cluster) Join(members ...int) error { return c.do("join", members...) }

// Leader waits until the etcd leader is a member that is neither frozen nor isolated, and returns
// its index. It doesn't work while authentication is enabled, because etcd then doesn't reveal the
// leader to unauthenticated clients.
func (c *Cluster) Leader() (int, error) {
	resp, err := c.roundTrip("leader")
	return resp.Leader, err
}

func (c *Cluster) do(verb string, members ...int) error {
	var list []string
	for _, m := range members {
		list = append(list, strconv.Itoa(m))
	}
	_, err := c.roundTrip(verb + " " + strings.Join(list, ","))
	return err
}

func (c *Cluster) roundTrip(command string) (response, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if _, err := io.WriteString(c.stdin, command+"\n"); err != nil {
		return response{}, fmt.Errorf("cluster: %s: %w", command, err)
	}
	resp, err := c.read()
	if err != nil {
		return response{}, fmt.Errorf("cluster: %s: %w", command, err)
	}
	return resp, nil
}

func (c *Cluster) read() (response, error) {
	line, err := c.stdout.ReadBytes('\n')
	if err != nil {
		return response{}, fmt.Errorf("the cluster is gone: %w", err)
	}

	var resp response
	if err := json.Unmarshal(line, &resp); err != nil {
		return response{}, fmt.Errorf("malformed response %q: %w", line, err)
	}
	if resp.Error != "" {
		return response{}, errors.New(resp.Error)
	}
	return resp, nil
}

// Close stops the cluster and waits for its processes to exit.
func (c *Cluster) Close() error {
	c.stdin.Close()

	// The members die with the cluster program, so it is safe to kill the program if it hangs.
	const gracePeriod = 30 * time.Second
	timer := time.AfterFunc(gracePeriod, func() { c.cmd.Process.Kill() })
	defer timer.Stop()

	if err := c.cmd.Wait(); err != nil {
		return fmt.Errorf("cluster: %w\n%s", err, c.stderr)
	}
	return nil
}
