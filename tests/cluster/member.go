package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// requestTimeout bounds a request to a single member, which may be frozen.
const requestTimeout = 500 * time.Millisecond

var errAddressInUse = errors.New("address already in use")

// A member is one etcd server, which may or may not be running.
type member struct {
	name    string
	etcd    string // binary, or "self"
	dir     string
	client  string // host:port for clients
	admin   string // host:port for this program and for administration; never uses TLS
	metrics string // host:port for plain HTTP; the same as admin, except with -split-http
	peer    string // host:port for other members
	peerURL string // what other members dial; with -partitions, the fence rather than peer
	frozen  bool
	pid     atomic.Int64 // 0 once the process has exited; read by the fence's goroutines

	cmd    *exec.Cmd
	exited chan struct{} // closed when cmd has exited
}

// url returns the endpoint for clients. It uses https if the etcd flags enable TLS.
func (m *member) url(flags []string) string {
	for _, f := range flags {
		name := strings.TrimLeft(f, "-")
		if strings.HasPrefix(name, "cert-file") || strings.HasPrefix(name, "auto-tls") {
			return "https://" + m.client
		}
	}
	return "http://" + m.client
}

// commandLine returns how to run the member with additional etcd flags. By default, it uses only
// flags that etcd 3.4 and later support.
func (m *member) commandLine(flags []string) (program string, args []string, err error) {
	args = append([]string{
		"--name=" + m.name,
		"--data-dir=" + m.dir,
		"--listen-client-urls=" + m.url(flags) + ",http://" + m.admin,
		"--advertise-client-urls=" + m.url(flags),
		"--listen-peer-urls=http://" + m.peer,
		"--initial-advertise-peer-urls=" + m.peerURL,
		"--logger=zap",
		"--log-outputs=stderr",
		"--log-level=warn",
	}, flags...)
	if m.metrics != m.admin {
		args = append(args, "--listen-client-http-urls=http://"+m.metrics)
	}

	if m.etcd != "self" {
		return m.etcd, args, nil
	}
	self, err := os.Executable()
	return self, append([]string{"member"}, args...), err
}

// launch starts the member's process.
func (m *member) launch(flags []string) error {
	program, args, err := m.commandLine(flags)
	if err != nil {
		return err
	}
	log, err := os.OpenFile(m.dir+".log", os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()

	cmd := exec.Command(program, args...)
	cmd.Stdout, cmd.Stderr = log, log
	// etcd also reads its settings from ETCD_* variables, so don't inherit any.
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "ETCD_") })
	dieWithParent(cmd)
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start member %s: %w", m.name, err)
	}

	m.pid.Store(int64(cmd.Process.Pid))
	exited := make(chan struct{})
	go func() { // returns when the process exits; cluster.close kills it
		defer close(exited)
		cmd.Wait()
		m.pid.Store(0)
	}()

	m.cmd = cmd
	m.exited = exited
	m.frozen = false
	return nil
}

func (m *member) running() bool {
	if m.exited == nil {
		return false // never launched
	}
	select {
	case <-m.exited:
		return false
	default:
		return true
	}
}

// terminate sends a signal, and waits for the process to exit.
func (m *member) terminate(ctx context.Context, sig syscall.Signal) error {
	if err := m.cmd.Process.Signal(sig); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	select {
	case <-m.exited:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("member %s did not exit: %w", m.name, ctx.Err())
	}
}

// kill takes no context because SIGKILL always terminates the process.
func (m *member) kill() error { return m.terminate(context.Background(), syscall.SIGKILL) }

// exitError explains why the process exited unexpectedly.
func (m *member) exitError() error {
	inUse := errAddressInUse
	if runtime.GOOS == "windows" {
		inUse = syscall.Errno(10048) // WSAEADDRINUSE, which has a different text
	}

	if bytes.Contains(m.logTail(), []byte(inUse.Error())) {
		return errAddressInUse
	}
	return fmt.Errorf("%s: %s", m.cmd.ProcessState, m.logTail())
}

func (m *member) logTail() []byte {
	const maxBytes = 2000
	log, err := os.ReadFile(m.dir + ".log")
	if err != nil {
		return []byte(err.Error())
	}
	return log[max(0, len(log)-maxBytes):]
}

// withClient calls f with a client that is connected only to this member.
func (m *member) withClient(ctx context.Context, f func(context.Context, *clientv3.Client) error) error {
	cli, err := clientv3.New(clientv3.Config{Endpoints: []string{"http://" + m.admin}, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer cli.Close()

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return f(ctx, cli)
}

// replace asks this member to remove the member at peerURL and add a new one in its place, which
// the caller then starts. It retries because etcd accepts a new member only after the others have
// been connected for five seconds. etcd can apply a request without responding, so a step counts as
// done only when the member list reflects it.
func (m *member) replace(ctx context.Context, peerURL string, learner bool) error {
	r := replacement{peerURL: peerURL, learner: learner}
	var lastErr error
	err := poll(ctx, func() (bool, error) {
		lastErr = m.withClient(ctx, r.advance)
		return r.added, nil
	})
	if err != nil {
		return errors.Join(err, lastErr)
	}
	return nil
}

// A replacement is the progress of one call to [member.replace].
type replacement struct {
	peerURL string
	learner bool

	removed bool // the old member has left the member list
	added   bool // the new member has appeared in it
}

// advance reads the member list, and requests the next step if there is one.
func (r *replacement) advance(ctx context.Context, cli *clientv3.Client) error {
	list, err := cli.MemberList(ctx)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(list.Members, func(m *pb.Member) bool { return slices.Contains(m.PeerURLs, r.peerURL) })
	listed := i >= 0

	if listed && r.removed {
		r.added = true
		return nil
	}
	if listed { // still the old member
		_, err = cli.MemberRemove(ctx, list.Members[i].ID)
		return err
	}

	r.removed = true
	add := cli.MemberAdd
	if r.learner {
		add = cli.MemberAddAsLearner
	}
	_, err = add(ctx, []string{r.peerURL})
	return err
}

// ready reports whether the member responds and has a leader. If authentication is enabled, the
// status isn't available, so ready reports only whether the member responds.
func (m *member) ready(ctx context.Context) bool {
	status, err := m.status(ctx)
	if err != nil {
		return errors.Is(err, rpctypes.ErrUserEmpty)
	}
	return status.Leader != 0
}

func (m *member) status(ctx context.Context) (status *clientv3.StatusResponse, err error) {
	err = m.withClient(ctx, func(ctx context.Context, cli *clientv3.Client) (err error) {
		status, err = cli.Status(ctx, "http://"+m.admin)
		return err
	})
	return status, err
}

type statusResult struct {
	member *member
	status *clientv3.StatusResponse
	err    error
}

// statuses requests the status of the members concurrently.
func statuses(ctx context.Context, members []*member) []statusResult {
	results := make([]statusResult, len(members))
	var requests sync.WaitGroup
	for i, m := range members {
		requests.Go(func() {
			status, err := m.status(ctx)
			results[i] = statusResult{member: m, status: status, err: err}
		})
	}
	requests.Wait()
	return results
}
