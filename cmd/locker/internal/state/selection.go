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
	fixed, _, isPattern := strings.Cut(arg, "*")
	if !isPattern {
		return literal, nil
	}
	if k, err := Read(ctx, c, literal); err != nil || len(k.Holders())+len(k.Jobs()) > 0 {
		return literal, err
	}
	pattern, err := regexp.Compile("(?s)^" + strings.ReplaceAll(regexp.QuoteMeta(arg), `\*`, ".*"))
	if err != nil {
		return literal, exit.Usagef("%s is not a valid pattern: %v", show.Text(arg), err)
	}
	return Selection{fixed, pattern}, nil
}

// has reports whether a name is selected. If it is, so is every key that begins with the name.
func (s Selection) has(name string) bool {
	return strings.HasPrefix(name, s.Prefix) && (s.pattern == nil || s.pattern.MatchString(name))
}

// Need reports whether a key may belong to a selected lock or job. A key without a lease is also of
// interest if the user named it, because it blocks the lock with that name.
func (s Selection) Need(key string) etcd.Need {
	if job, isJob := keys.JobOf(key); isJob && s.has(job) || key == s.Prefix && s.has(key) {
		return etcd.Always
	}
	if lock, _ := keys.LockOf(key); s.has(lock) {
		return etcd.IfLeased
	}
	return etcd.Skip
}
