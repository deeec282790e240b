package state

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A name is suggested once, even if another name sorts between its keys.
func TestNamesContaining_NoDuplicates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := lockertest.NewServer(t).NewClient()
		require.True(t, client.Lock("db", "alice", nil).Held())
		require.True(t, client.Lock("db-2", "alice", nil).Held())
		require.True(t, client.ReadLock("db").TryLock(t.Context(), "alice").Held())

		c := new(connect.Settings).NewConn(client)
		require.Equal(t, []string{"db", "db-2"}, namesContaining(c, "db"))
	})
}
