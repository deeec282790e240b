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

// options are the command's flags; see parseFlags.
type options struct {
	members             int
	etcd                []string
	dir                 string
	heartbeat, election time.Duration
	partitions          bool
	splitHTTP           bool
	delay               time.Duration
	flags               []string // etcd's own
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

	const maxAttempts = 5
	for attempt := 1; ; attempt++ {
		c := &cluster{opts: opts}
		err := c.up(ctx)
		if err == nil {
			return c, nil
		}

		// Another process may have bound one of the ports since it was found to be free. In that
		// case, retry with a different block of ports.
		final := attempt == maxAttempts || !errors.Is(err, errAddressInUse)
		if final {
			c.printLogs()
		}
		err = errors.Join(err, c.close())
		if final {
			return nil, err
		}
	}
}

// up makes one attempt to start the cluster. The caller must call close even if it fails.
func (c *cluster) up(ctx context.Context) (err error) {
	c.dir, err = os.MkdirTemp(c.opts.dir, "locker-cluster-")
	if err != nil {
		return err
	}
	c.ports, err = reservePorts()
	if err != nil {
		return err
	}

	for i := range c.opts.members {
		m, err := c.newMember(i)
		if err != nil {
			return err
		}
		c.members = append(c.members, m)
	}
	if c.opts.partitions || c.opts.delay > 0 {
		c.fence, err = newFence(c.members, c.opts.delay)
		if err != nil {
			return err
		}
	}

	if err := c.launch("new", c.members...); err != nil {
		return err
	}
	return c.await(ctx, c.members...)
}

// newMember chooses the binary, directory and ports of the member with the given index.
func (c *cluster) newMember(index int) (m *member, err error) {
	name := fmt.Sprintf("m%d", index)
	m = &member{
		name: name,
		etcd: c.opts.etcd[index%len(c.opts.etcd)],
		dir:  filepath.Join(c.dir, name),
	}

	m.client, m.admin, m.peer, err = c.ports.three()
	if err != nil {
		return nil, err
	}
	m.peerURL = "http://" + m.peer

	m.metrics = m.admin
	if c.opts.splitHTTP {
		m.metrics, err = c.ports.one()
		if err != nil {
			return nil, err
		}
	}
	return m, nil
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
func (c *cluster) leader(ctx context.Context) (int, error) {
	var leader *member
	err := poll(ctx, func() (found bool, err error) {
		leader, err = leaderAmong(statuses(ctx, c.reachable()))
		return leader != nil, err
	})
	return slices.Index(c.members, leader), err
}

// reachable returns the members that are running, and neither frozen nor isolated.
func (c *cluster) reachable() (members []*member) {
	for i, m := range c.members {
		isolated := c.fence != nil && c.fence.isolated[i]
		if m.running() && !m.frozen && !isolated {
			members = append(members, m)
		}
	}
	return members
}

// leaderAmong returns the member that reports itself as the leader of the highest Raft term, or nil
// if none does.
func leaderAmong(results []statusResult) (*member, error) {
	var leader *member
	var term uint64
	for _, r := range results {
		if errors.Is(r.err, rpctypes.ErrUserEmpty) {
			return nil, r.err // authentication is enabled, so asking again won't help
		}
		if r.err != nil || r.status.RaftTerm == 0 {
			continue
		}

		if r.status.RaftTerm > term {
			term = r.status.RaftTerm
			leader = nil // the leader of an earlier term has been deposed
		}
		leads := r.status.Leader == r.status.Header.MemberId
		if leads && r.status.RaftTerm == term {
			leader = r.member
		}
	}
	return leader, nil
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

// describe returns the fields of the first line that the command prints.
func (c *cluster) describe() map[string]any {
	var endpoints, plaintext, metrics []string
	var pids []int64
	for _, m := range c.members {
		endpoints = append(endpoints, m.url(c.opts.flags))
		plaintext = append(plaintext, "http://"+m.admin)
		metrics = append(metrics, "http://"+m.metrics)
		pids = append(pids, m.pid.Load())
	}

	return map[string]any{
		"endpoints": endpoints,
		"plaintext": plaintext,
		"metrics":   metrics,
		"pids":      pids,
		"dir":       c.dir,
	}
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
