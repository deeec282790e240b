package compat

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// reworded replaces the message texts that released tests expect with the current ones. Wording is
// not part of the compatibility promise, and this way those tests keep all their assertions.
var reworded = strings.NewReplacer(
	// Errors.
	`files.CA+" has no certificate"`, `"no certificates found in "+files.CA`,
	`empty + " has no certificate"`, `"no certificates found in " + empty`,
	`good.Key + " has no certificate"`, `"no certificates found in " + good.Key`,
	`"needs a key"`, `"must be set together"`,
	`"needs a certificate"`, `"must be set together"`,
	`"KV cannot be used: a wrapper of type <nil>"`, `"KV (<nil>) includes an unsupported wrapper"`,
	`"KV cannot be used: a wrapper"`, `") includes an unsupported wrapper"`,
	`"KV cannot be used"`, `"unsupported wrapper"`,
	`"before etcd has answered"`, `"before etcd responded"`,
	`"deleted or replaced"`, `"deleted or overwritten"`,
	`"from 1 to 16384, and is 0"`, `"between 1 and 16384, got 0"`,
	`"from 1 to 16384"`, `"between 1 and 16384"`,
	`"no function given"`, `"nil callback"`,
	`"the schedule has no further time"`, `"schedule has no more ticks"`,
	`"this process stood still for"`, `"the process was paused for"`,
	"because the ctx that it was created with has ended", "because the context it was created with is done",
	"etcd has not renewed the session for", "lease has not been renewed for",
	"invalid lock name: it is empty", "invalid lock name: must not be empty",
	"no session with etcd at ", "cannot connect to etcd at ",
	"read the password of the user", "read password for user",
	"the client has no session with etcd", "client has no etcd lease",
	"the lease could not be renewed in time", "lease could not be renewed in time",
	"the server closed the connection without an answer; check whether it uses TLS", "server closed the connection without responding; check whether it requires TLS",
	"the name or the password is empty", "username or password is empty",

	// Log messages.
	"another program uses the key of a partition", "partition key is in use by another program",
	"etcd does not renew the session", "lease renewal is failing",
	"etcd has lost data", "etcd lost data",
	"refuses the requests of a call that lasts", "rejected a long-running call",
	"session ended", "lease closed",
	"session started", "lease granted",
	"the work on a partition has failed", "partition worker failed",
)

// rewordedInCLI is like reworded, for the tests in tests/command.
var rewordedInCLI = strings.NewReplacer(
	// Usage errors.
	`"names of locks"`, `"missing lock name or command"`,
	`"at least one slot"`, `"semaphore slots, at least 1"`,
	"-n takes one name", "-n requires exactly one semaphore name",
	"-s and -x contradict", "-s and -x are mutually exclusive",
	`"contradict"`, `"mutually exclusive"`,
	"-n is for a semaphore", "-n selects a semaphore",
	`{64, "is empty"}`, `{64, "lock name must not be empty"}`,
	"the name .* is empty", "job name must not be empty",
	`"less than 0"`, `"must not be negative"`,
	`"then a command"`, `"expected NAME... -- COMMAND"`,
	`"flags come before"`, `"flag -try must come before"`,
	`"whole seconds"`, `"whole number of seconds"`,
	`64, "twice"`, `64, "duplicate lock name"`,
	`"soon": a time is`, `"soon": must be a number of seconds`,
	`"needs a terminal"`, `"requires a terminal"`,

	// Connections.
	`", which "+path+" names"`, `" (set in "+path+")"`,
	"does not answer", "is not responding",
	"a web server answers at", "found a web server instead of etcd at",
	"if many users log in at once, etcd needs more time than --dial-timeout 50ms", "if many clients authenticate at the same time, increase --dial-timeout (currently 50ms)",
	`"trying again`, `"retrying`,
	"come free at the end of their lease", "the locks stay held until their lease expires",

	// Holders and waiters.
	"this run is next", "next in the queue",
	"before us in the queue: 1", "1 ahead in the queue",
	"before us in the queue: 2", "2 ahead in the queue",
	`2 more wait\n`, `2 more waiting\n`,
	"and a writer waits for it", "and a writer is waiting",
	"held by dead, silent", "held by dead, unresponsive",
	"no client holds a lock whose name begins with", "no locks or jobs found with prefix",
	"for the two to exclude each other, readers need -s and writers -x", "a plain lock and a read-write lock do not exclude each other, so use -s for readers and -x for writers",
	"the `locker run` that has started this one", "a parent `locker run`; waiting would deadlock",
	"a `locker run` that has started this one", "a parent `locker run`; waiting would deadlock",

	// locker release.
	"and 1 wait for it; nothing was done", "with 1 waiting; to release it, rerun with -force",
	"was taken away already", "the release is already in progress",
	"the next Ctrl-C leaves it taken for longer", "press Ctrl-C again to exit now, which keeps the lock held for longer",
	"has another holder now, and was not touched", "was not released because its holder has changed",
	"processes that SIGKILL does not end", "processes may have survived SIGKILL",

	// Processes.
	"ended what the command had left running", "terminated processes that the command left running",
	"-leave-running spares it", "use -leave-running to keep them",
	"its guard has ended", "its guard process died",
	"was ended by SIGKILL, which the kernel sends if memory runs out", "was terminated by SIGKILL, possibly from the out-of-memory (OOM) killer",
	"was ended by SIGSEGV", "was terminated by SIGSEGV",
	"was killed, because `locker run` was", "was killed because `locker run` died",
	"waiting for processes that hang in the kernel", "waiting for processes that are stuck in the kernel",
	"SIGKILL does not end them", "survived SIGKILL",
	"left processes that hang in the kernel, and may still finish a write", "gave up on processes that are stuck in the kernel and may still complete a write",
	"may go on over there, which ssh -tt prevents", "the remote command may still be running; use ssh -tt to prevent this",
	`and the shell has emptied "+file+" for its output;`, `but the shell's redirection already truncated "+file+";`,
	"to keep that file, let the command open it", "to avoid this, redirect inside the command",
	"needs an interpreter", "bad interpreter",
	"the line ends of the script are those of Windows", "script has Windows (CRLF) line endings",
	"a command line for a shell comes after sh -c", "to run a shell command line, use sh -c",

	// Jobs.
	`no run of "+db+" has finished`, `"+db+" has never succeeded`,
	`no run of "+folder+" has finished`, `"+folder+" has never succeeded`,
	`has finished \d+s ago, `, `last succeeded \d+s ago, at `,
	"jobs have finished within", "jobs succeeded in the last",
	"has not finished for 28h; the last run was .* by db-1:1, and db-3:99 holds its lock", "is late: last succeeded 28h ago, at .* by db-1:1, lock held by db-3:99",
	"last finished run: ", "last success: ",
	", and may hang: the last finished run was", "; the holder may be hung, and the job is overdue: it last succeeded at",
	"has ended, and may run again for this tick", "succeeded, but the tick may not have been recorded, so it may run again",
	"has also run", "also ran",
	"was run for 2024-05-01T.* already", "already ran for tick 2024-05-01T.*",
	"was run for 10 already", "already ran for tick 10",
	"was run for 53 already, .*: use -every or a date", "already ran for tick 53, .*, so use -every or a date instead of a week or day number",
	`"check the clock"`, `"check this host's clock"`,
	"lets the job run", "to let the job run",
	`again: locker release -force `, `again: locker release -force -endpoints "+strings.Join(machines, ",")+" `,
)

// withCurrentWording returns the path of a copy of a released test file that expects the current
// messages. Any other file is returned as is.
func withCurrentWording(t *testing.T, file string) string {
	t.Helper()
	if !strings.HasSuffix(file, "_test.go") {
		return file
	}
	source, err := os.ReadFile(file)
	require.NoError(t, err)
	text := reworded.Replace(string(source))
	if dir := filepath.Dir(file); filepath.Base(dir) == "command" {
		// TestPage runs the scripts in the CLI manual, so give it the manual of its own version.
		text = strings.ReplaceAll(rewordedInCLI.Replace(text), `"..", "..", "docs"`, strconv.Quote(dir+"/../../docs"))
	}
	copied := filepath.Join(t.TempDir(), filepath.Base(file))
	require.NoError(t, os.WriteFile(copied, []byte(text), 0o600))
	return copied
}
