package connect

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEndpoints_Path(t *testing.T) {
	for text, want := range map[string]endpoints{
		"a:1/":              "a:1",
		"a:1/, [::1]:2//,":  "a:1,[::1]:2",
		"a:1/v3":            "a:1",
		"https://a:1/":      "https://a:1/",
		"unix:///run/etcd/": "unix:///run/etcd/",
	} {
		var e endpoints
		require.NoError(t, e.Set(text), text)
		require.Equal(t, want, e)
	}
}

func TestEndpoints_PasswordIsNotPrinted(t *testing.T) {
	for _, text := range []string{
		"https://root:secret@a:1",
		"root:secret@a:1",
		"https://root:secret,secret@a:1",
		"etcd://root:secret@a:1",
	} {
		t.Setenv("ETCDCTL_ENDPOINTS", text)
		err := new(Settings).Complete()
		require.ErrorContains(t, err, "ETCDCTL_ENDPOINTS: an endpoint must not contain credentials")
		require.NotContains(t, err.Error(), "secret")
	}
}

func TestFlags_TimeoutsMayBeZeroOrNegative(t *testing.T) {
	require.NoError(t, new(Settings).Flags().Parse([]string{"-command-timeout", "0", "-dial-timeout", "-1s"}))
	require.NoError(t, new(Settings).Flags().Parse([]string{"-command-timeout", "-1", "-dial-timeout", "0s"}))
}
