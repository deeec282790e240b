package memetcd

import "fmt"

// rules are the differences between versions of etcd that clients can see.
type rules struct {
	// A watch stream answers a request for progress only when all its watches are up to date.
	// Before, it answered at once.
	progressInOrder bool

	// Rights are needed for all that a user does. Before, they were not needed for what nested
	// transactions do, for alarms and compactions, and for leases, except that a user could only
	// revoke a lease whose keys it may write.
	fullPermissions bool

	// A put in a transaction needs the right to write every key of its lease, and to read the value
	// that it returns. A put that is a request of its own always needs both.
	txnPutPermissions bool

	// A watch of all keys from one on needs the right to all of them, not only to the first. Its
	// refusal has the ID -1 and the exact error.
	fullWatchPermissions bool

	// While the NOSPACE alarm is on, puts in nested transactions are refused, too.
	nestedQuota bool

	// While the NOSPACE alarm is on, rights are needed only for reads.
	alarmSkipsPermissions bool

	// Reads of keys without their values leave out the lease.
	keysHaveNoLease bool
}

// latest is the version that a cluster has if none is given.
const latest = "3.7.3"

// rulesOf returns the rules of a version, such as "3.5.33".
func rulesOf(version string) (rules, error) {
	var minor, patch int
	if _, err := fmt.Sscanf(version, "3.%d.%d", &minor, &patch); err != nil || minor < 4 {
		return rules{}, fmt.Errorf("memetcd: version %q is not 3.4.0 or later", version)
	}
	// since reports whether the version has a change that came with these patch releases of 3.4,
	// 3.5, 3.6 and 3.7.
	since := func(patches ...int) bool {
		return minor > 7 || patch >= patches[minor-4]
	}
	const never = 1 << 30
	return rules{
		progressInOrder:       since(25, 8, 0, 0),
		fullPermissions:       since(42, 28, 9, 0),
		txnPutPermissions:     since(44, 30, 11, 0),
		nestedQuota:           since(never, 33, 14, 1),
		fullWatchPermissions:  minor > 4,
		alarmSkipsPermissions: minor < 6,
		keysHaveNoLease:       since(never, never, never, 0),
	}, nil
}
