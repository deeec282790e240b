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

// maxSimilar is how many names a message has.
const maxSimilar = 5

// Similar returns the end of a message that a person gets who looks for a lock in vain: the locks
// and jobs whose names contain the last part of the name. A name may lack its prefix, or have other
// capitals. A script gets nothing, because it may ask each second, and the search lists all keys.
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
	kvs, _ := c.Etcd.Scan(ctx, "", func(key string) etcd.Need { // finds nothing unless the user may read all keys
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

// Hint adds to the error for a free lock that there is a semaphore of the same name, or locks with
// similar names.
func Hint(c *connect.Conn, name string, free error) error {
	if slots, waiters, _ := HoldersOf(context.Background(), c, keys.SlotQueue(name)); len(slots)+len(waiters) > 0 {
		return fmt.Errorf("%w; to list the slots of the semaphore with this name, run: %s", free, c.Command("list", name))
	}
	return fmt.Errorf("%w%s", free, Similar(c, name))
}
