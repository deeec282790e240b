package exit

import (
	"fmt"
	"os/signal"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// If etcd rejects a user, the error explains what is missing.
func TestReport_Rejected(t *testing.T) {
	for advice, rejection := range map[string]error{
		"ETCDCTL_USER":                          rpctypes.ErrUserEmpty,
		"operations.md#authentication-and-rbac": rpctypes.ErrPermissionDenied,
	} {
		var printed strings.Builder
		status := Report(fmt.Errorf("lock a: %w", rejection), &printed)
		require.Equal(t, NoPermission, status)
		require.Contains(t, printed.String(), advice)
	}
}

// `nohup locker watch` must survive a hangup.
func TestDelaySignals_Ignored(t *testing.T) {
	signal.Ignore(syscall.SIGHUP)
	defer signal.Reset(syscall.SIGHUP)
	_, done := DelaySignals(0)
	defer done()
	require.True(t, signal.Ignored(syscall.SIGHUP))
}
