package guarantees

import (
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// Two holders add an element to a set by reading it and writing it back. The first is partitioned
// from its lock in between, and writes last. Its write would lose the other's element, so Guard
// must reject it.
//
// This is adapted from Jepsen's test of etcd's locks:
// https://github.com/jepsen-io/etcd/blob/main/src/jepsen/etcd/lock.clj
func TestGuardedSet(t *testing.T) {
	t.Parallel()
	etcd := etcdtest.Connect(t, machines)
	name, set := etcdtest.NewName(), etcdtest.NewName()
	read := func() string { return string(stored(t, etcd, set).Value) }
	write := func(guard clientv3.Cmp, elements string) (written bool) {
		resp, err := etcd.Txn(t.Context()).If(guard).Then(clientv3.OpPut(set, elements)).Commit()
		require.NoError(t, err)
		return resp.Succeeded
	}

	network := etcdtest.NewNetwork(t, machines)
	defer network.Heal()
	first := mustLock(t, newClient(t, network.Endpoints(), 5, 5), name)
	guard := first.Guard() // before the holder can notice the loss, so that only etcd can tell
	require.True(t, write(guard, "a"))
	stale := read()

	turn := startWait(t, newClient(t, machines, 5, 15), name)
	network.Swallow()
	second := etcdtest.Receive(t, turn)
	require.NoError(t, second.Err)
	require.True(t, write(second.Guard(), read()+" b"))

	require.False(t, write(guard, stale+" c"))
	require.Equal(t, "a b", read())
}
