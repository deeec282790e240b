package run

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// heldVariable lists the locks, slots, and read and write locks that a command's callers hold, as
// TOKEN:KEY entries with URL-escaped keys. A nested `locker run` uses it to detect that waiting
// would deadlock.
const heldVariable = "LOCKER_HELD"

// heldEntry formats one entry of [heldVariable].
func heldEntry(token int64, key string) string {
	return fmt.Sprintf("%d:%s", token, url.QueryEscape(key))
}

// heldByCallers reports whether this run would deadlock by waiting for its own `locker run`
// ancestors, because they hold the lock, every slot of the semaphore, or the read-write lock.
func (h *held) heldByCallers(ctx context.Context, queue string, o Options) bool {
	callers := callerEntries(queue)
	if len(callers) == 0 {
		return false
	}

	// The environment may be out of date, so count only the entries that etcd confirms.
	holders, _, _ := state.HoldersOf(ctx, h.Conn, queue)
	slots := max(1, o.slots) // a lock counts as one slot
	blocked := 0
	for _, holder := range holders {
		// Read locks nest only with -try. An inner reader that waits could queue behind a writer
		// that is waiting for the outer one.
		if o.shared && o.try && holder.Mode == state.Reading {
			continue
		}

		isCaller := callers[heldEntry(holder.Token, holder.Name)]
		inRange := holder.Slot < slots // the caller may have used a larger -n
		if isCaller && inRange {
			blocked++
		}
	}
	return blocked >= slots
}

// callerEntries returns the set of [heldVariable] entries whose keys belong to queue, from the
// environments of this process and its ancestors.
func callerEntries(queue string) map[string]bool {
	all := strings.Fields(os.Getenv(heldVariable))
	all = append(all, proc.AncestorsEnv(heldVariable)...)

	entries := map[string]bool{}
	for _, entry := range all {
		_, escaped, _ := strings.Cut(entry, ":")
		key, err := url.QueryUnescape(escaped)
		if err == nil && keys.WaitOf(key) == queue { // WaitOf returns the queue of the key's lock
			entries[entry] = true
		}
	}
	return entries
}
