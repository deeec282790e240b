package state

import (
	"context"
	"fmt"
	"os"
	"path"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// maxSimilar is how many names a message has.
const maxSimilar = 5

// Similar returns the end of a message that a person gets who looks for a lock in vain: the locks
// and jobs whose names contain the last part of the name. A name may lack its prefix, or have other
// capitals. A script gets nothing, because it may ask each second, and the search reads all keys.
func Similar(c *connect.Conn, name string) string {
	part := strings.ToLower(path.Base(strings.Trim(name, "*/")))
	if !terminal.Is(os.Stderr) || part == "." {
		return ""
	}
	client, stop := c.Reader()
	defer stop()
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(c.Timeout))
	defer cancel()
	var found []string
	more := 0
	scan(ctx, client, "", func(kv *mvccpb.KeyValue) { // without the right to read all keys, none are found
		lock, _ := keys.LockOf(string(kv.Key))
		name, isJob := strings.CutSuffix(lock, job.TickSuffix)
		lock, _ = keys.RWLockOf(name)
		if n := len(found); kv.Lease == 0 && !isJob || !strings.Contains(strings.ToLower(lock), part) || n > 0 && found[n-1] == show.Word(lock) {
			return
		}
		if len(found) == maxSimilar {
			more++
			return
		}
		found = append(found, show.Word(lock))
	})
	switch {
	case len(found) == 0:
		return ""
	case more > 0:
		return fmt.Sprintf("; similar names: %s, and others", strings.Join(found, ", "))
	}
	return "; similar names: " + strings.Join(found, ", ")
}

// Hint adds to the error for a free lock that there is a semaphore of the same name, or locks with
// similar names.
func Hint(c *connect.Conn, name string, free error) error {
	if slots, err := c.Locks.Holders(context.Background(), keys.SlotQueue(name)); err == nil && len(slots) > 0 {
		return fmt.Errorf("%w; to see the slots of the semaphore: locker list %s", free, show.Word(name))
	}
	return fmt.Errorf("%w%s", free, Similar(c, name))
}
