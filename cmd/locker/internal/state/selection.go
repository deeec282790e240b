package state

import (
	"context"
	"regexp"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A Selection is the set of names that the argument of list or top stands for.
type Selection struct {
	Prefix  string         // shared by all selected names
	pattern *regexp.Regexp // narrows the selection; nil if the prefix is enough
}

// Select interprets an argument as a prefix. If no lock or job begins with it, each * in it is a
// wildcard. Select sends requests only if the argument contains a *.
func Select(ctx context.Context, c *connect.Conn, arg string) (Selection, error) {
	literal := Selection{Prefix: arg}
	beforeStar, _, hasStar := strings.Cut(arg, "*")
	if !hasStar {
		return literal, nil
	}

	found, err := Read(ctx, c, literal)
	if err != nil {
		return literal, err
	}
	if len(found.Holders())+len(found.Jobs()) > 0 {
		return literal, nil // the * is part of a name
	}

	// Like a prefix, the pattern is anchored only at the start. (?s) lets a * match newlines.
	expr := strings.ReplaceAll(regexp.QuoteMeta(arg), `\*`, ".*")
	pattern, err := regexp.Compile("(?s)^" + expr)
	if err != nil { // such as invalid UTF-8
		return literal, exit.Usagef("%s is not a valid pattern: %v", show.Text(arg), err)
	}
	return Selection{Prefix: beforeStar, pattern: pattern}, nil
}

// selects reports whether a name is selected. If it is, so is every key that begins with the name.
func (s Selection) selects(name string) bool {
	return strings.HasPrefix(name, s.Prefix) && (s.pattern == nil || s.pattern.MatchString(name))
}

// Need reports whether a key may belong to a selected lock or job.
func (s Selection) Need(key string) etcd.Need {
	if job, isJob := keys.JobOf(key); isJob && s.selects(job) {
		return etcd.Always // a job's keys have no lease
	}
	if key == s.Prefix && s.selects(key) {
		return etcd.Always // the user named this key, which blocks the lock even without a lease
	}
	if lock, _ := keys.LockOf(key); s.selects(lock) {
		return etcd.IfLeased // without a lease, it is another application's data
	}
	return etcd.Skip
}
