package state

import (
	"context"
	"fmt"
	"os"
	"path"
	"slices"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// maxSimilar is the maximum number of names that a message suggests.
const maxSimilar = 5

// Similar returns suggestions to append to the message about a lock that wasn't found: the locks
// and jobs whose names contain the last element of name, ignoring case. That catches a missing
// prefix or wrong capitalization. It returns "" unless standard error is a terminal, because the
// search lists all keys and a script may poll every second.
func Similar(c *connect.Conn, name string) string {
	part := strings.ToLower(path.Base(strings.Trim(name, "*/")))
	if !terminal.Is(os.Stderr) || part == "." {
		return ""
	}
	nameOf := func(key string) (name string, isJob bool) {
		name, _ = keys.LockOf(key)
		name, isJob = keys.JobOf(name)
		name, _ = keys.RWLockOf(name)
		return name, isJob
	}
	ctx, cancel := context.WithTimeout(context.Background(), c.Etcd.Timeout)
	defer cancel()
	// The scan finds nothing unless the user may read all keys.
	kvs, _ := c.Etcd.Scan(ctx, "", func(key string) etcd.Need {
		switch name, isJob := nameOf(key); {
		case !strings.Contains(strings.ToLower(name), part):
			return etcd.Skip
		case isJob:
			return etcd.Always
		}
		return etcd.IfLeased
	})
	var found []string
	for _, kv := range kvs {
		name, _ := nameOf(string(kv.Key))
		found = append(found, show.Word(name))
	}
	found = slices.Compact(found)
	switch {
	case len(found) == 0:
		return ""
	case len(found) > maxSimilar:
		return fmt.Sprintf("; similar names: %s, and others", strings.Join(found[:maxSimilar], ", "))
	}
	return "; similar names: " + strings.Join(found, ", ")
}

// Hint extends the error for a free lock to mention a semaphore with the same name, or else locks
// with similar names.
func Hint(c *connect.Conn, name string, free error) error {
	if slots, waiters, _ := HoldersOf(context.Background(), c, keys.SlotQueue(name)); len(slots)+len(waiters) > 0 {
		return fmt.Errorf("%w; to list the slots of the semaphore with this name, run: %s", free, c.Command("list", name))
	}
	return fmt.Errorf("%w%s", free, Similar(c, name))
}
