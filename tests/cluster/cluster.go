package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

type options struct {
	members             int
	etcd                []string
	dir                 string
	heartbeat, election time.Duration
	partitions          bool
	splitHTTP           bool
	delay               time.Duration
	flags               []string
}

// A cluster is a set of etcd processes. Only the main goroutine uses it.
type cluster struct {
	opts    options
	dir     string
	ports   *ports
	members []*member
	fence   *fence // nil without -partitions or -delay
}

// start starts a cluster, and blocks until every member responds and has a leader.
func start(ctx context.Context, opts options) (*cluster, error) {
	if opts.members < 1 || opts.members > maxMembers {
		return nil, fmt.Errorf("-members must be between 1 and %d", maxMembers)
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for attempt := 1; ; attempt++ {
		c := &cluster{opts: opts}
		err := c.up(ctx)
		if err == nil {
			return c, nil
		}
		// Another process may have bound one of the ports since it was found to be free. In that
		// case, retry with a different block of ports.
		final := attempt == 5 || !errors.Is(err, errAddressInUse)
		if final {
			c.printLogs()
		}
		err = errors.Join(err, c.close())
		if final {
			return nil, err
		}
	}
}

func (c *cluster) up(ctx context.Context) (err error) {
	if c.dir, err = os.MkdirTemp(c.opts.dir, "locker-cluster-"); err != nil {
		return err
	}
	if c.ports, err = reservePorts(); err != nil {
		return err
	}
	for i := range c.opts.members {
		name := fmt.Sprintf("m%d", i)
		m := &member{
			name: name,
			etcd: c.opts.etcd[i%len(c.opts.etcd)],
			dir:  filepath.Join(c.dir, name),
		}
		if m.client, m.admin, m.peer, err = c.ports.three(); err != nil {
			return err
		}

		m.metrics = m.admin
		if c.opts.splitHTTP {
			m.metrics, err = c.ports.one()
			if err != nil {
				return err
			}
		}

		m.peerURL = "http://" + m.peer
		c.members = append(c.members, m)
	}
	if c.opts.partitions || c.opts.delay > 0 {
		if c.fence, err = newFence(c.members, c.opts.delay); err != nil {
			return err
		}
	}
	if err := c.launch("new", c.members...); err != nil {
		return err
	}
	return c.await(ctx, c.members...)
}

// launch starts the processes of the given members. state is etcd's --initial-cluster-state.
func (c *cluster) launch(state string, members ...*member) error {
	var initial []string
	for _, m := range c.members {
		initial = append(initial, m.name+"="+m.peerURL)
	}
	flags := append([]string{
		"--initial-cluster=" + strings.Join(initial, ","),
		"--initial-cluster-state=" + state,
		"--heartbeat-interval=" + strconv.FormatInt(c.opts.heartbeat.Milliseconds(), 10),
		"--election-timeout=" + strconv.FormatInt(c.opts.election.Milliseconds(), 10),
	}, c.opts.flags...)
	for _, m := range members {
		if err := m.launch(flags); err != nil {
			return err
		}
	}
	return nil
}

// await blocks until each of the members responds and has a leader.
func (c *cluster) await(ctx context.Context, members ...*member) error {
	for _, m := range members {
		err := poll(ctx, func() (bool, error) {
			if !m.running() {
				return false, m.exitError()
			}
			return m.ready(ctx), nil
		})
		if err != nil {
			return fmt.Errorf("member %s is not responding: %w", m.name, err)
		}
	}
	return nil
}

// leader returns the index of the etcd leader. It blocks until a member that is neither frozen nor
// isolated reports itself as the leader of the highest Raft term.
func (c *cluster) leader(ctx context.Context) (leader int, err error) {
	err = poll(ctx, func() (bool, error) {
		var candidates []*member
		for i, m := range c.members {
			if m.running() && !m.frozen && (c.fence == nil || !c.fence.out[i]) {
				candidates = append(candidates, m)
			}
		}
		results := statuses(ctx, candidates)
		var term uint64
		for _, a := range results {
			if errors.Is(a.err, rpctypes.ErrUserEmpty) {
				return false, a.err
			}
			if a.err != nil {
				continue
			}
			if a.status.RaftTerm > term {
				term, leader = a.status.RaftTerm, -1
			}
			if a.status.RaftTerm == term && a.status.Leader == a.status.Header.MemberId {
				leader = slices.Index(c.members, a.member)
			}
		}
		return term > 0 && leader >= 0, nil
	})
	return leader, err
}

// wipe replaces a stopped member with a new voter or learner that has an empty data directory.
func (c *cluster) wipe(ctx context.Context, m *member, learner bool) error {
	leader, err := c.leader(ctx)
	if err != nil {
		return err
	}
	if err := c.members[leader].replace(ctx, m.peerURL, learner); err != nil {
		return fmt.Errorf("replace member %s: %w", m.name, err)
	}
	if err := os.RemoveAll(m.dir); err != nil {
		return err
	}
	if err := c.launch("existing", m); err != nil {
		return err
	}
	return c.await(ctx, m)
}

func (c *cluster) describe() map[string]any {
	var endpoints, plaintext, metrics []string
	var pids []int64
	for _, m := range c.members {
		endpoints = append(endpoints, m.url(c.opts.flags))
		plaintext = append(plaintext, "http://"+m.admin)
		metrics = append(metrics, "http://"+m.metrics)
		pids = append(pids, m.pid.Load())
	}
	return map[string]any{"endpoints": endpoints, "plaintext": plaintext, "metrics": metrics, "pids": pids, "dir": c.dir}
}

func (c *cluster) printLogs() {
	for _, m := range c.members {
		fmt.Fprintf(os.Stderr, "--- %s\n%s\n", m.name, m.logTail())
	}
}

// close kills all members and waits for them to exit. It removes their files unless -dir was set.
func (c *cluster) close() error {
	var errs []error
	for _, m := range c.members {
		if m.running() {
			errs = append(errs, m.kill())
		}
	}
	if c.fence != nil {
		c.fence.close()
	}
	if c.ports != nil {
		c.ports.release()
	}
	if c.opts.dir == "" {
		errs = append(errs, os.RemoveAll(c.dir))
	}
	return errors.Join(errs...)
}

// poll calls cond until it returns true or an error, or until ctx is done.
func poll(ctx context.Context, cond func() (bool, error)) error {
	for {
		done, err := cond()
		if done || err != nil {
			return err
		}
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
