package main

import (
	"context"
	"fmt"
	"os"
	"path"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// maxSimilar is how many names a message has.
const maxSimilar = 5

// similar returns the end of a message that a person gets who looks for a lock in vain: the locks
// and jobs whose names contain the last part of the name. A name may lack its prefix, or have other
// capitals. A script gets nothing, because it may ask each second, and the search reads all keys.
func similar(c *conn, name string) string {
	part := strings.ToLower(path.Base(strings.Trim(name, "*/")))
	if !isTerminal(os.Stderr) || part == "." {
		return ""
	}
	client, stop := c.reader()
	defer stop()
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(c.timeout))
	defer cancel()
	var found []string
	more := 0
	scan(ctx, client, "", func(kv *mvccpb.KeyValue) { // without the right to read all keys, none are found
		lock, _ := keys.LockOf(string(kv.Key))
		job, isJob := strings.CutSuffix(lock, tickSuffix)
		lock, _ = keys.RWLockOf(job)
		if n := len(found); kv.Lease == 0 && !isJob || !strings.Contains(strings.ToLower(lock), part) || n > 0 && found[n-1] == word(lock) {
			return
		}
		if len(found) == maxSimilar {
			more++
			return
		}
		found = append(found, word(lock))
	})
	switch {
	case len(found) == 0:
		return ""
	case more > 0:
		return fmt.Sprintf("; similar names: %s, and others", strings.Join(found, ", "))
	}
	return "; similar names: " + strings.Join(found, ", ")
}
