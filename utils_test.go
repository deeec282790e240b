package locker_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/lockertest"
)

const secret = "value-of-a-lock"

func TestDebugOption_LogsToStandardOutput(t *testing.T) {
	output := func(option string) string {
		t.Setenv("LOCKER_DEBUG", option)
		path := filepath.Join(t.TempDir(), "stdout")
		file, err := os.Create(path)
		require.NoError(t, err)
		defer file.Close()
		defer func(stdout *os.File) { os.Stdout = stdout }(os.Stdout)
		os.Stdout = file

		c := lockertest.New(t)
		require.NoError(t, mustLock(t, c, "name of the lock", secret).Unlock())
		require.NoError(t, c.Close())

		text, err := os.ReadFile(path)
		require.NoError(t, err)
		return string(text)
	}

	require.Empty(t, output(""))
	require.Empty(t, output("0"))

	on := output("1")
	for _, event := range []string{"lease granted", "acquired", "released", "lease closed"} {
		require.Contains(t, on, "locker: "+event)
	}
	require.Contains(t, on, "name of the lock")
	require.NotContains(t, on, secret)
}
