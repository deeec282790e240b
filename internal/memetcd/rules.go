package memetcd

import "fmt"

// rules describes the client-visible differences between etcd versions.
type rules struct {
	// A watch stream responds to a progress request only if all its watches are synced. Older
	// versions respond immediately.
	progressInOrder bool

	// Every request is subject to permission checks. Older versions don't check nested
	// transactions, alarms, compactions or leases, except that revoking a lease requires write
	// permission for its keys.
	fullPermissions bool

	// A put in a transaction requires permission to write every key attached to its lease, and to
	// read the previous value if it returns it. A standalone put requires both in all versions.
	txnPutPermissions bool

	// A watch on an open-ended range requires permission for the whole range, not just its first
	// key.
	fullWatchPermissions bool

	// A denied watch is rejected with watch ID -1 and the specific error.
	specificWatchErrors bool

	// While the NOSPACE alarm is active, puts in nested transactions are rejected too.
	nestedQuota bool

	// While the NOSPACE alarm is active, permissions are checked only for reads.
	alarmSkipsPermissions bool

	// Keys-only reads omit the lease.
	keysHaveNoLease bool
}

// latest is the default version.
const latest = "3.7.3"

// rulesOf returns the rules for a version, such as "3.5.33".
func rulesOf(version string) (rules, error) {
	var minor, patch int
	if _, err := fmt.Sscanf(version, "3.%d.%d", &minor, &patch); err != nil || minor < 4 {
		return rules{}, fmt.Errorf("memetcd: version %q is not 3.4.0 or later", version)
	}

	// since reports whether the version includes a change that first appeared in the given patch
	// releases of 3.4, 3.5, 3.6 and 3.7.
	since := func(patches ...int) bool {
		return minor > 7 || patch >= patches[minor-4]
	}
	const never = 1 << 30 // higher than any patch release

	return rules{
		progressInOrder:       since(25, 8, 0, 0),
		fullPermissions:       since(42, 28, 9, 0),
		txnPutPermissions:     since(44, 30, 11, 0),
		nestedQuota:           since(never, 33, 14, 1),
		fullWatchPermissions:  since(never, 33, 14, 1),
		specificWatchErrors:   minor > 4,
		alarmSkipsPermissions: !since(never, 36, 0, 0),
		keysHaveNoLease:       since(never, never, never, 0),
	}, nil
}
