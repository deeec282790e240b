package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

// do executes one command from standard input, and returns the fields of its response.
func (c *cluster) do(ctx context.Context, line string) (map[string]any, error) {
	verb, rest, _ := strings.Cut(strings.TrimSpace(line), " ")
	if verb == "leader" {
		leader, err := c.leader(ctx)
		return map[string]any{"leader": leader}, err
	}

	list, path, _ := strings.Cut(strings.TrimSpace(rest), " ")
	members, err := c.parse(list)
	if err != nil {
		return nil, err
	}
	if err := checkState(verb, members); err != nil {
		return nil, err
	}
	return nil, c.apply(ctx, verb, members, path)
}

// checkState returns an error unless all members are running or stopped, as the command requires.
func checkState(verb string, members []*member) error {
	if verb == "isolate" || verb == "join" {
		return nil // allowed whether or not the member is running
	}

	starts := verb == "start" || verb == "wipe" || verb == "learner"
	for _, m := range members {
		if starts && m.running() {
			return fmt.Errorf("member %s is running", m.name)
		}
		if !starts && !m.running() {
			return fmt.Errorf("member %s is not running", m.name)
		}
	}
	return nil
}

// apply executes a command that changes members. Only start uses the path.
func (c *cluster) apply(ctx context.Context, verb string, members []*member, path string) error {
	switch verb {
	case "kill":
		return each(members, (*member).kill)
	case "stop":
		return each(members, func(m *member) error { return m.terminate(ctx, syscall.SIGTERM) })
	case "freeze":
		return each(members, func(m *member) error { return m.freeze(ctx) })
	case "thaw":
		return each(members, func(m *member) error { return m.thaw(ctx) })
	case "start":
		return c.restart(ctx, members, path)
	case "wipe", "learner":
		return each(members, func(m *member) error { return c.wipe(ctx, m, verb == "learner") })
	case "isolate", "join":
		return c.setIsolated(members, verb == "isolate")
	default:
		return fmt.Errorf("unknown command %q", verb)
	}
}

// each calls act for every member, even after an error.
func each(members []*member, act func(*member) error) error {
	var errs []error
	for _, m := range members {
		errs = append(errs, act(m))
	}
	return errors.Join(errs...)
}

// restart starts stopped members with their data. A non-empty path replaces their etcd binary.
func (c *cluster) restart(ctx context.Context, members []*member, path string) error {
	if path != "" {
		for _, m := range members {
			m.etcd = path
		}
	}

	if err := c.launch("existing", members...); err != nil {
		return err
	}
	return c.await(ctx, members...)
}

func (c *cluster) setIsolated(members []*member, isolated bool) error {
	if c.fence == nil {
		return errors.New("started without -partitions")
	}
	for _, m := range members {
		c.fence.setIsolated(slices.Index(c.members, m), isolated)
	}
	return nil
}

// parse returns the members for a list of indexes such as "0,2".
func (c *cluster) parse(list string) ([]*member, error) {
	var members []*member
	for s := range strings.SplitSeq(list, ",") {
		i, err := strconv.Atoi(s)
		if err != nil || i < 0 || i >= len(c.members) {
			return nil, fmt.Errorf("no member %q among %d", s, len(c.members))
		}
		if slices.Contains(members, c.members[i]) {
			return nil, fmt.Errorf("member %d named twice", i)
		}
		members = append(members, c.members[i])
	}
	return members, nil
}
