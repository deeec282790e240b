package top

import (
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
)

// kv returns a key that was created at the given revision, and hasn't changed since.
func kv(key, value string, revision, lease int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key:            []byte(key),
		Value:          []byte(value),
		CreateRevision: revision,
		ModRevision:    revision,
		Lease:          lease,
	}
}

// put returns the watch event for the creation of a key.
func put(key, value string, revision, lease int64) etcd.Event {
	return etcd.Event{KV: kv(key, value, revision, lease)}
}

// del returns the watch event for the deletion of a key.
func del(key string, revision int64) etcd.Event {
	return etcd.Event{KV: kv(key, "", revision, 0), Deleted: true}
}

// keyspace returns the result of a scan that found the given keys.
func keyspace(kvs ...*mvccpb.KeyValue) state.Keyspace {
	k := state.Keyspace{KVs: map[string]*mvccpb.KeyValue{}}
	k.Add(kvs)
	return k
}

// mirrorOf returns a mirror whose first scan found kvs at revision 100.
func mirrorOf(kvs ...*mvccpb.KeyValue) *mirror {
	m := newMirror(state.Selection{})
	m.recordGap(true /* reopened */)
	gaps := m.beginRead()
	m.finishScan(keyspace(kvs...), 100, gaps, epoch)
	return m
}

func keysOf(m *mirror) []string { return slices.Sorted(maps.Keys(m.snapshot().KVs)) }

func TestMirror_EventsAroundScan(t *testing.T) {
	m := mirrorOf()
	m.recordGap(false /* reopened */)

	gaps := m.beginRead()
	m.apply(put("deleted before the scan", "", 150, 1), epoch)
	m.apply(del("acquired again", 201), epoch)
	m.apply(del("released", 203), epoch)
	m.apply(put("acquired", "", 204, 1), epoch)
	m.finishScan(keyspace(kv("acquired again", "", 202, 1), kv("released", "", 10, 1)), 200, gaps, epoch)
	m.apply(put("reported late", "", 199, 1), epoch)

	require.Equal(t, []string{"acquired", "acquired again"}, keysOf(m))
	require.False(t, m.status().needsScan())
	require.True(t, m.snapshot().history["acquired"].holdingSince.exact)
}

func TestMirror_WatchReopensDuringScan(t *testing.T) {
	m := mirrorOf()
	gaps := m.beginRead()
	m.apply(put("deleted while disconnected", "", 201, 1), epoch)
	m.recordGap(true /* reopened */)
	m.finishScan(keyspace(), 200, gaps, epoch)

	require.Empty(t, keysOf(m))
	require.True(t, m.status().needsScan())
}

func TestMirror_FailedScan(t *testing.T) {
	m := mirrorOf(kv("a", "", 1, 1))
	m.recordGap(true /* reopened */)
	m.beginRead()
	m.apply(put("b", "", 101, 1), epoch)
	m.abortRead()

	require.Equal(t, []string{"a", "b"}, keysOf(m))
	require.True(t, m.status().needsScan())
}

func TestMirror_RestoredCluster(t *testing.T) {
	m := mirrorOf(kv("a", "", 90, 1))
	m.recordGap(true /* reopened */)
	gaps := m.beginRead()
	m.apply(put("b", "", 11, 1), epoch)
	m.finishScan(keyspace(), 10, gaps, epoch)
	m.apply(put("c", "", 12, 1), epoch)

	require.Equal(t, []string{"b", "c"}, keysOf(m))
}

func TestMirror_DropsForeignValues(t *testing.T) {
	m := mirrorOf()
	m.beginRead()
	m.apply(put("app/1", "large", 101, 0), epoch)
	require.Empty(t, keysOf(m))
	require.Empty(t, m.journal["app/1"].KV.Value)
}

func TestMirror_BlockerChangesDuringRead(t *testing.T) {
	for _, e := range []etcd.Event{del("a", 101), put("a", "newer", 101, 0)} {
		m := mirrorOf(kv("a/.waiting/1", "", 2, 1))
		require.Equal(t, []string{"a"}, m.possibleBlockers())
		require.Empty(t, m.possibleBlockers(), "nothing has changed")

		m.beginRead()
		m.apply(e, epoch)
		m.finishBlockerRead([]*mvccpb.KeyValue{kv("a", "older", 1, 0)})
		require.Equal(t, []string{"a"}, m.possibleBlockers())
	}
}
