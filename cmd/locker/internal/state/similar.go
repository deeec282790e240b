package state

import (
	"context"
	"fmt"
	"os"
	"path"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// maxSimilar is the maximum number of names that a message suggests.
const maxSimilar = 5

// Similar returns suggestions to append to the message about a lock that wasn't found: the locks
// and jobs whose names contain the last element of name, ignoring case. That catches a missing
// prefix or wrong capitalization. It returns "" unless standard error is a terminal.
func Similar(c *connect.Conn, name string) string {
	if !terminal.Is(os.Stderr) {
		return "" // the search lists all keys, and a script may poll every second
	}
	lastElement := path.Base(strings.Trim(name, "*/"))
	if lastElement == "." { // the result of path.Base for an empty name
		return ""
	}

	found := namesContaining(c, strings.ToLower(lastElement))
	switch {
	case len(found) == 0:
		return ""
	case len(found) > maxSimilar:
		return fmt.Sprintf("; similar names: %s, and others", strings.Join(found[:maxSimilar], ", "))
	}
	return "; similar names: " + strings.Join(found, ", ")
}

// namesContaining returns the locks and jobs whose names, in lowercase, contain the given
// substring. The names are quoted for a shell. It ignores errors, because the result is only a
// hint.
func namesContaining(c *connect.Conn, part string) (names []string) {
	ctx, cancel := context.WithTimeout(context.Background(), c.Etcd.Timeout)
	defer cancel()

	// The scan finds nothing unless the user may read all keys.
	kvs, _ := c.Etcd.Scan(ctx, "", func(key string) etcd.Need {
		name, isJob := nameOf(key)
		switch {
		case !strings.Contains(strings.ToLower(name), part):
			return etcd.Skip
		case isJob:
			return etcd.Always // a job's keys have no lease
		}
		return etcd.IfLeased // without a lease, it is another application's data
	})

	seen := map[string]bool{} // a lock or a job may have several keys, which need not be adjacent
	for _, kv := range kvs {
		name, _ := nameOf(string(kv.Key))
		if !seen[name] {
			seen[name] = true
			names = append(names, show.Word(name))
		}
	}
	return names
}

// nameOf returns the name of the lock, read-write lock or job that key belongs to.
func nameOf(key string) (name string, isJob bool) {
	// Each step strips one kind of suffix, and leaves other names unchanged.
	name, _ = keys.LockOf(key)
	name, isJob = keys.JobOf(name)
	name, _ = keys.RWLockOf(name)
	return name, isJob
}

// Hint returns the error for a name that no lock has. If a semaphore with that name is in use, the
// error says so. Otherwise it is notFound, extended with the locks that have similar names.
func Hint(c *connect.Conn, name string, notFound error) error {
	if text, ok := DescribeSemaphore(c, name); ok {
		return exit.Failure{Status: exit.NotFound, Text: text}
	}
	return fmt.Errorf("%w%s", notFound, Similar(c, name))
}

// DescribeSemaphore returns the message for a user who has passed a semaphore's name, or that of
// its queue, in place of a lock's. ok is false unless that semaphore is in use.
func DescribeSemaphore(c *connect.Conn, name string) (text string, ok bool) {
	name = keys.SemaphoreOf(name)
	slots, waiters, _ := HoldersOf(context.Background(), c, keys.SlotQueue(name))
	if len(slots)+len(waiters) == 0 {
		return "", false
	}
	return fmt.Sprintf("%s is a semaphore; to list its slots, run: %s", show.Text(name), c.Command("list", name)), true
}
