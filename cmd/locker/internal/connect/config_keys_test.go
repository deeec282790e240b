package connect

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
)

// completeFrom returns the error from resolving the settings for a configuration file and flags.
func completeFrom(t *testing.T, text string, args ...string) error {
	t.Helper()
	useConfigFile(t, text)
	t.Setenv("ETCDCTL_ENDPOINTS", "")

	var c Settings
	require.NoError(t, c.Flags().Parse(args))
	return c.Complete()
}

func TestConfig_UnknownKey(t *testing.T) {
	for _, key := range []string{
		"ETCDCTL_ENDPOINT",
		"ETCD_ENDPOINTS",
		"LOCKER_ENDPOINTS",
		"etcdctl_endpoints",
		"SERVERS",
		"ETCDCTL_DISCOVERY_SRV",
		"ETCDCTL_PASWORD",
	} {
		text := "# production\nETCDCTL_API=3\n" + key + "=secret\n"
		for _, rest := range []string{"", "ETCDCTL_ENDPOINTS="} {
			err := completeFrom(t, text+rest)
			require.ErrorContains(t, err, "locker.conf: line 3: unknown key "+key+";")
			require.NotContains(t, err.Error(), "secret")
			require.Equal(t, exit.Usage, exit.StatusOf(err))
		}

		require.NoError(t, completeFrom(t, text+"ETCDCTL_ENDPOINTS=a:1"))
		require.NoError(t, completeFrom(t, text, "-endpoints", "a:1"))
	}
}

func TestConfig_DefaultEndpoint(t *testing.T) {
	packaged, err := os.ReadFile("../../../../.ci/packages/locker.conf")
	require.NoError(t, err)

	for _, text := range []string{
		"",
		"ETCDCTL_API=3",
		"ETCDCTL_USER=u:p\nETCDCTL_DIAL_TIMEOUT=3s\nETCDCTL_WRITE_OUT=json",
		"TZ=UTC\nhttps_proxy=p:1\nLOCKER_DEBUG=1",
		string(packaged),
		strings.ReplaceAll(string(packaged), "#ETCDCTL", "ETCDCTL"),
	} {
		require.NoError(t, completeFrom(t, text), text)
	}
}
