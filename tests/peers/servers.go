package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	osuser "os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/coreos/go-semver/semver"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// serverTimeout limits how long a server may take to start or stop on a busy machine.
const serverTimeout = 30 * time.Second

// Redis's appendfsync modes. With everysec, a crash can lose the locks of the last second.
const (
	fsyncAlways   = "always"
	fsyncEverySec = "everysec"
)

// zoneDelay is the one-way delay between members in different availability zones.
const zoneDelay = 2 * time.Millisecond

// A backend describes a running server or cluster. It is zero if the server is not installed.
type backend struct {
	Name, Version, Settings string
	Addrs                   []string
}

type backends struct{ Etcd, EtcdCluster, EtcdZones, Redis, RedisEverySec, Postgres backend }

// servers owns the processes and directories behind the backends.
type servers struct {
	backends

	clusters  []*etcdtest.Cluster
	processes []*process
	dirs      []string
}

// start starts etcd, and Redis and PostgreSQL if they are in PATH. The caller must call stop even
// if start fails.
func (s *servers) start(ctx context.Context) (err error) {
	s.Etcd, err = s.startEtcd(ctx, 1, 0 /* delay */)
	if err != nil {
		return fmt.Errorf("start etcd: %w", err)
	}
	s.EtcdCluster, err = s.startEtcd(ctx, 3, 0 /* delay */)
	if err != nil {
		return fmt.Errorf("start etcd cluster: %w", err)
	}
	s.EtcdZones, err = s.startEtcd(ctx, 3, zoneDelay)
	if err != nil {
		return fmt.Errorf("start etcd cluster with a delay: %w", err)
	}

	if installed("redis-server") {
		s.Redis, err = s.startRedis(ctx, fsyncAlways)
		if err != nil {
			return fmt.Errorf("start Redis: %w", err)
		}
		s.RedisEverySec, err = s.startRedis(ctx, fsyncEverySec)
		if err != nil {
			return fmt.Errorf("start Redis: %w", err)
		}
	}

	if installed("postgres") && installed("initdb") {
		s.Postgres, err = s.startPostgres(ctx)
		if err != nil {
			return fmt.Errorf("start PostgreSQL: %w", err)
		}
	}
	return nil
}

// installed reports whether a program is in PATH, and prints a warning if it is not.
func installed(program string) bool {
	_, err := exec.LookPath(program)
	if err != nil {
		fmt.Fprintf(os.Stderr, "peers: %s not found in PATH; skipping the locks that need it\n", program)
	}
	return err == nil
}

// startEtcd runs the etcd in PATH, or else builds the version that the tests module requires.
func (s *servers) startEtcd(ctx context.Context, members int, delay time.Duration) (backend, error) {
	options := etcdtest.Options{
		Members:   members,
		Delay:     delay,
		Heartbeat: 100 * time.Millisecond,
		Election:  time.Second,
	}
	if path, err := exec.LookPath("etcd"); err == nil {
		options.Etcd = []string{path}
	}
	cluster, err := etcdtest.Start(ctx, options)
	if err != nil {
		return backend{}, err
	}
	s.clusters = append(s.clusters, cluster)

	config, _ := etcdConfig(cluster.Endpoints())
	cli, err := clientv3.New(config)
	if err != nil {
		return backend{}, err
	}
	defer cli.Close()
	status, err := cli.Status(ctx, cluster.Endpoints()[0])
	if err != nil {
		return backend{}, err
	}

	name := "etcd, " + count(members, "member")
	if delay > 0 {
		name += fmt.Sprintf(" %d ms apart", delay.Milliseconds())
	}
	quorum := members/2 + 1
	return backend{
		Name:    name,
		Version: status.Version,
		Settings: fmt.Sprintf("every write is fsynced by a quorum (%d of %d) before the response; heartbeat %v, election timeout %v",
			quorum, members, options.Heartbeat, options.Election),
		Addrs: cluster.Endpoints(),
	}, nil
}

func redisName(fsync string) string { return "Redis, fsync " + fsync }

func (s *servers) startRedis(ctx context.Context, fsync string) (backend, error) {
	version, err := versionOf(ctx, "redis-server")
	if err != nil {
		return backend{}, err
	}
	if v, err := semver.NewVersion(version); err == nil && v.LessThan(*semver.New(minRedis)) {
		return backend{}, fmt.Errorf("version %s is too old: rueidislock needs %s or later", version, minRedis)
	}

	dir, err := s.newDir()
	if err != nil {
		return backend{}, err
	}
	port, err := freePort()
	if err != nil {
		return backend{}, err
	}

	settings := []string{"--appendonly", "yes", "--appendfsync", fsync}
	b := backend{
		Name:     redisName(fsync),
		Version:  version,
		Settings: "`" + strings.Join(settings, " ") + "`; no snapshots; no replicas",
		Addrs:    []string{"127.0.0.1:" + port},
	}

	args := append(settings, "--save", "", "--bind", "127.0.0.1", "--port", port, "--dir", dir)
	cmd := exec.Command("redis-server", args...)
	return b, s.run(ctx, cmd, syscall.SIGTERM, redislockPeer(b, redislockRetry))
}

func (s *servers) startPostgres(ctx context.Context) (backend, error) {
	version, err := versionOf(ctx, "postgres")
	if err != nil {
		return backend{}, err
	}

	dir, err := s.newDir()
	if err != nil {
		return backend{}, err
	}
	cred, err := unprivileged(*user)
	if err != nil {
		return backend{}, fmt.Errorf("-user %s: %w", *user, err)
	}
	data, err := initDatabase(ctx, dir, cred)
	if err != nil {
		return backend{}, err
	}

	port, err := freePort()
	if err != nil {
		return backend{}, err
	}
	const fullPools = 3 // how many the server has room for
	setting := fmt.Sprint("max_connections=", fullPools*maxGoroutines)
	b := backend{
		Name:     "PostgreSQL, in memory",
		Version:  version,
		Settings: "`" + setting + "`; no replicas; advisory locks live in memory and are never written to disk",
		Addrs:    []string{"postgres://peers@127.0.0.1:" + port + "/postgres"},
	}

	cmd := exec.Command("postgres", "-D", data, "-h", "127.0.0.1", "-p", port, "-k", "", "-c", setting)
	cmd.Dir = dir
	attributes(cmd).Credential = cred
	return b, s.run(ctx, cmd, syscall.SIGINT, advisoryPeer(b))
}

// initDatabase creates PostgreSQL's data directory inside dir, and returns its path. Unless cred is
// nil, both directories then belong to that user.
func initDatabase(ctx context.Context, dir string, cred *syscall.Credential) (string, error) {
	if cred != nil {
		if err := os.Chown(dir, int(cred.Uid), int(cred.Gid)); err != nil {
			return "", err
		}
	}

	data := filepath.Join(dir, "data")
	initdb := exec.CommandContext(ctx, "initdb",
		"--pgdata", data, "--username", "peers", "--auth", "trust", "--no-locale", "--encoding", "UTF8")
	initdb.Dir = dir
	attributes(initdb).Credential = cred
	if out, err := initdb.CombinedOutput(); err != nil {
		return "", fmt.Errorf("initdb: %w\n%s", err, out)
	}
	return data, nil
}

// versionOf returns the version number that a program prints for --version.
func versionOf(ctx context.Context, program string) (string, error) {
	out, err := exec.CommandContext(ctx, program, "--version").Output()
	if err != nil {
		return "", fmt.Errorf("%s --version: %w", program, err)
	}
	return regexp.MustCompile(`\d+(\.\d+)+`).FindString(string(out)), nil
}

func (s *servers) newDir() (string, error) {
	dir, err := os.MkdirTemp("", "locker-peers-")
	if err == nil {
		s.dirs = append(s.dirs, dir)
	}
	return dir, err
}

// freePort returns a loopback port that is currently unused.
func freePort() (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	defer l.Close()
	_, port, err := net.SplitHostPort(l.Addr().String())
	return port, err
}

// A process is a running Redis or PostgreSQL server.
type process struct {
	cmd      *exec.Cmd
	shutdown syscall.Signal
	log      bytes.Buffer // safe to read once exited is closed
	exited   chan struct{}
}

// run starts a server and blocks until probe can connect to it.
func (s *servers) run(ctx context.Context, cmd *exec.Cmd, shutdown syscall.Signal, probe peer) error {
	p := &process{cmd: cmd, shutdown: shutdown, exited: make(chan struct{})}
	cmd.Stdout, cmd.Stderr = &p.log, &p.log
	dieWithParent(cmd, shutdown)
	if err := cmd.Start(); err != nil {
		return err
	}

	go func() { // stop waits for this goroutine
		defer close(p.exited)
		cmd.Wait()
	}()
	s.processes = append(s.processes, p)
	return p.await(ctx, probe)
}

// await blocks until probe can connect to the server, or the server has failed to start.
func (p *process) await(ctx context.Context, probe peer) error {
	ctx, cancel := context.WithTimeout(ctx, serverTimeout)
	defer cancel()

	for {
		c, err := probe.connect(ctx)
		if err == nil {
			c.close()
			return nil
		}
		select {
		case <-time.After(100 * time.Millisecond):
		case <-p.exited:
			return fmt.Errorf("%s exited: %s\n%s", p.cmd.Path, p.cmd.ProcessState, p.log.Bytes())
		case <-ctx.Done():
			return fmt.Errorf("%s is not responding: %w", p.cmd.Path, err)
		}
	}
}

// stop shuts down all servers, waits for them to exit and removes their data.
func (s *servers) stop() error {
	var errs []error
	for _, c := range s.clusters {
		errs = append(errs, c.Close())
	}

	for _, p := range s.processes {
		p.cmd.Process.Signal(p.shutdown)
	}
	for _, p := range s.processes {
		select {
		case <-p.exited:
		case <-time.After(serverTimeout):
			p.cmd.Process.Kill()
			<-p.exited
		}
	}

	for _, dir := range s.dirs {
		errs = append(errs, os.RemoveAll(dir))
	}
	return errors.Join(errs...)
}

// unprivileged returns the named user's credentials if this program runs as root, and nil if it
// does not.
func unprivileged(name string) (*syscall.Credential, error) {
	if os.Getuid() != 0 {
		return nil, nil
	}

	u, err := osuser.Lookup(name)
	if err != nil {
		return nil, err
	}
	uid, err := strconv.ParseUint(u.Uid, 10, 32)
	if err != nil {
		return nil, err
	}
	gid, err := strconv.ParseUint(u.Gid, 10, 32)
	if err != nil {
		return nil, err
	}

	if uid == 0 {
		return nil, errors.New("PostgreSQL cannot run as root")
	}
	return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, nil
}

// attributes returns the command's SysProcAttr, which it creates if necessary.
func attributes(cmd *exec.Cmd) *syscall.SysProcAttr {
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = &syscall.SysProcAttr{}
	}
	return cmd.SysProcAttr
}
