package main

import (
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/top"
)

var topCommand = command{
	name:     "top",
	synopsis: "[PREFIX]",
	summary:  "show a live view of locks, waiters and jobs",
	description: `
Shows the locks and jobs whose names begin with PREFIX. If none match at
startup, each * in PREFIX is treated as a wildcard, as in locker list.
Unresponsive holders come first, then failing jobs, the locks with the most
waiters, the locks that have been held longest, and idle jobs.

  HOLDER    Who holds the lock, or who last ran an idle job. "no lease" marks
            a key that blocks a lock, but may be data; see locker help list.
            If there is room, "detached" marks a lock that no client keeps
            alive.
  HELD      How long the lock has been held. >5m means at least 5m: top did
            not see it acquired. Detaching a lock restarts this time.
  WAITING   The number of waiters, followed by the first waiter and, if there
            is room, how long it has waited.
  RENEWED   When the holder last renewed its lease. An "unresponsive" holder
            has crashed, is paused, or cannot reach etcd. "unknown" means that
            an etcd leader election reset the lease. For a detached lock, the
            time until it expires unless it is extended.
  LAST RUN  When the job last succeeded, or its last tick if that time was not
            recorded. If the last run failed, how long the job has been
            failing. If three or more runs in a row are unfinished, as after
            crashes, their number; such a job also counts as failing.

A read-write lock, a semaphore or a Share is summarized in one row, which
shows the oldest acquisition and the least recently renewed lease, and names
an unresponsive holder if there is one. A semaphore's slots are listed below
it if they fit. For a Share, "10/12, 3 replicas" means that 10 of its 12
partitions are assigned.

The status line counts each reader, slot and partition as one held lock. It
begins with STALE whenever the screen may be out of date. Holders that are off
the screen are checked 24 at a time every 2s, so among hundreds of them, an
unresponsive one may be missed.

Scroll with the arrow keys, Page Up, Page Down, Home and End. Press q to quit.`,
	setUp: func(in *invocation) func([]string) error {
		return func(args []string) error {
			if len(args) > 1 {
				return exit.Usagef("locker top takes at most one prefix; see locker top -h")
			}
			prefix := strings.Join(args, "") // empty without an argument
			return top.Run(in.Settings, prefix)
		}
	},
}
