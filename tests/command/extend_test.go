package command

import (
	"fmt"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// Only the exact token of a detached lock restarts its TTL.
func TestExtend(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	etcd := etcdtest.Connect(t, machines)
	token := detach(t, "-ttl", "1m", name)
	lock, err := etcd.Get(t.Context(), name)
	require.NoError(t, err)
	left := func() int64 {
		lease, err := etcd.TimeToLive(t.Context(), clientv3.LeaseID(lock.Kvs[0].Lease))
		require.NoError(t, err)
		return lease.TTL
	}
	etcdtest.EventuallyWithin(t, soon, "some of the TTL has passed", func() bool { return left() <= 57 })

	n, err := strconv.Atoi(token)
	require.NoError(t, err)
	for _, other := range []int{0, n - 1, n + 1} {
		expect(t, exitLost, "different token", "extend", "-token", fmt.Sprint(other), name)
	}

	before := left()
	require.LessOrEqual(t, before, int64(57))
	expect(t, 0, "^$", "extend", name, "-token", token)
	require.Greater(t, left(), before)

	expect(t, 0, "it was released", "release", "-force", "-token", token, name)
	expect(t, exitLost, "has expired or was released", "extend", "-token", token, name)

	extendOwn := `exec "$0" extend -token "$LOCKER_TOKEN" "$LOCKER_NAME"`
	expect(t, exitLost, "not detached", "run", name, "--", "sh", "-c", extendOwn, program)
}

func TestExtend_Usage(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	expect(t, exitUsage, "-token is required", "extend", name)
	expect(t, exitUsage, "must be a fencing token", "extend", "-token", "", name)
	expect(t, exitUsage, "must be a fencing token", "extend", "-token", name)
	expect(t, exitUsage, "takes one name", "extend", "-token", "1")
	expect(t, exitUsage, "name", "extend", "-token", "1", "")
}
