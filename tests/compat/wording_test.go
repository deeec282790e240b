package compat

import (
	"os"
	"path/filepath"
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
	"etcd has not renewed the session for", "lease has not been renewed for",
	"no session with etcd at ", "cannot connect to etcd at ",
	"read the password of the user", "read password for user",
	"the client has no session with etcd", "client has no etcd lease",
	"the lease could not be renewed in time", "lease could not be renewed in time",
	"the server closed the connection without an answer; check whether it uses TLS", "server closed the connection without responding; check whether it requires TLS",
	"the name or the password is empty", "username or password is empty",

	// Log messages.
	"another program uses the key of a partition", "partition key is in use by another program",
	"etcd does not renew the session", "lease renewal is failing",
	"refuses the requests of a call that lasts", "rejected a long-running call",
	"session ended", "lease closed",
	"session started", "lease granted",
	"the work on a partition has failed", "partition worker failed",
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
	copied := filepath.Join(t.TempDir(), filepath.Base(file))
	require.NoError(t, os.WriteFile(copied, []byte(reworded.Replace(string(source))), 0o600))
	return copied
}
