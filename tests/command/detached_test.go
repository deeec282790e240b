package command

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// The commands show when a detached lock expires, and release -force hands it to its waiter without
// waiting for the TTL.
func TestDetached(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	c, err := locker.New(machines, 5, 60, t.Context())
	require.NoError(t, err)
	defer c.Close()

	attached := c.Lock(name, "alice", nil)
	token, err := attached.Detach(t.Context(), 365*24*time.Hour)
	require.NoError(t, err)

	const note = `, detached, expires in 36[45]d`
	expect(t, exitBusy, `is held by alice`+note+`\n$`, "run", "-try", name, "--", "true")
	expect(t, 0, `  held by alice`+note+`\n$`, "list", "-clients", name)
	expect(t, 0, `"detached":true,"expires_in":3153\d{4}}\n$`, "list", "-json", name)
	expect(t, 0, `WAITING\n\S+ +alice +\d+ +[0-9a-f]{16} +0\n$`, "list", name)

	waiter := start(t, machines, "run", "-value", "bob", name, "--", "true")
	awaitFirstWaiter(t, name, "bob")
	suggestion := fmt.Sprintf(`%s\), with 1 waiting; .* will not be notified; .* -force -token %d `, note, token)
	expect(t, exitUsage, suggestion, "release", name)
	expect(t, exitBusy, "its holder has changed", "release", "-force", "-token", fmt.Sprint(attached.Token), name)

	expect(t, 0, `, detached\), and 1 wait for it; it was released\n$`,
		"release", "-force", "-token", fmt.Sprint(token), name)
	require.Zero(t, waiter.status(t))
	require.ErrorIs(t, c.Release(t.Context(), name, token), locker.ErrLost)
}
