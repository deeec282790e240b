package connect

import (
	"flag"
	"fmt"
	"regexp"
	"strings"
)

// unusedKey matches variables that locker ignores in the file, but that are not misspellings:
// etcdctl's other options, and general ones for a file that doubles as a systemd EnvironmentFile.
// It omits etcdctl's other ways to select a cluster (ETCDCTL_DISCOVERY_SRV, and ETCDCTL_ENDPOINT
// and ETCDCTL_PEERS from v2), because a file that sets them does not intend the default endpoint.
var unusedKey = regexp.MustCompile(`^(?:` +
	`ETCDCTL_(?:API|DEBUG|WRITE_OUT|HEX|KEEPALIVE_TIME|KEEPALIVE_TIMEOUT|MAX_REQUEST_BYTES|MAX_RECV_BYTES|` +
	`INSECURE_DISCOVERY|DISCOVERY_SRV_NAME|AUTH_JWT_TOKEN|CA_FILE|CERT_FILE|KEY_FILE|USERNAME)|` +
	`LOCKER_DEBUG|TZ|PATH|HOME|SHELL|TMPDIR|LANG|LC_[A-Z]+|SSL_CERT_(?:FILE|DIR)|(?i:(?:https?|all|no)_proxy)` +
	`)$`)

// checkKeys rejects unknown keys. It is meant for a file that sets no endpoints, where such a key
// is probably a misspelled ETCDCTL_ENDPOINTS, and the default endpoint may be another cluster.
func checkKeys(assignments []assignment) error {
	used := map[string]bool{}
	new(Settings).Flags().VisitAll(func(f *flag.Flag) { used[variableOf(f)] = true })

	var unknown []string
	for _, a := range assignments {
		if a.value == "" {
			continue // sets nothing, however it is spelled
		}
		// Some variables that locker doesn't use are not typos, such as ETCDCTL_API and TZ.
		if !used[a.name] && !unusedKey.MatchString(a.name) {
			unknown = append(unknown, fmt.Sprintf("line %d: unknown key %s", a.line, a.name))
		}
	}
	if len(unknown) == 0 {
		return nil
	}
	return fmt.Errorf("%s; the file sets no endpoints, "+
		"so correct the key, or add ETCDCTL_ENDPOINTS=%s to use the default",
		strings.Join(unknown, "; "), defaultEndpoints)
}
