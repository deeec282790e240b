package main

import (
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/top"
)

var topCommand = command{
	name: "top", synopsis: "[PREFIX]",
	summary: "show a live view of locks, waiters and jobs",
	description: `
Shows the locks and jobs whose names begin with PREFIX. If there are none at startup, each * in
PREFIX matches any text, as in locker list. Locks with the most waiters come first, then those held
the longest, then idle jobs.

  HOLDER    who holds the lock, or who last ran an idle job. "no lease" marks a key that blocks
            the lock until someone deletes it. "detached" marks a lock that no client keeps alive.
  HELD      for how long. >5m means at least 5m: top did not see the acquisition.
  WAITING   the number of waiters, then the first one and how long it has waited.
  RENEWED   when the holder last renewed its lease. A "silent" holder has crashed, is paused or
            cannot reach etcd. "unknown" means that an etcd leader election reset the lease.
            For a detached lock, when it expires unless someone extends it.
  LAST RUN  when the job last succeeded, or its last tick if that time was not recorded. If its
            last run failed, how long it has been failing.

A read-write lock, a semaphore or a Share takes one row, which shows its oldest acquisition and its
least recently renewed lease, and names a silent holder if there is one. A semaphore's slots are
listed beneath it if they fit. For a Share, "10/12, 3 replicas" means that 10 of its 12 partitions
are assigned. The status line counts every reader, slot and partition as held, and begins with
STALE whenever the screen may be out of date.

Scroll with the arrow keys, Page Up, Page Down, Home and End. Press q to quit.`,
	setUp: func(in *invocation) func([]string) error {
		return func(args []string) error {
			if len(args) > 1 {
				return exit.Usagef("locker top takes one prefix; see locker top -h")
			}
			return top.Run(in.Settings, strings.Join(args, ""))
		}
	},
}
