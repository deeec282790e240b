package connect

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/internal/etcd"
)

// With no endpoints configured, the CLI tries the default address. If etcd doesn't respond there,
// the error explains how to start one.
func TestExplain_NoEndpoints(t *testing.T) {
	timeout := fmt.Errorf("connect: %w", context.DeadlineExceeded)
	err := new(Settings).Explain(timeout)
	require.Equal(t, exit.Unreachable, exit.StatusOf(err))
	require.ErrorContains(t, err, defaultEndpoints)
	require.ErrorContains(t, err, "go run -C tests")

	err = (&Settings{endpoints: "etcd.invalid:2379"}).Explain(timeout)
	require.Equal(t, exit.Unreachable, exit.StatusOf(err))
	require.ErrorContains(t, err, "is not responding at etcd.invalid:2379")
	require.ErrorContains(t, err, "that the cluster has quorum")
	require.NotContains(t, err.Error(), "go run -C tests")

	rejected := etcd.WithLastAttempt(locker.ErrNoAnswer, errors.New("certificate required"))
	err = (&Settings{endpoints: "a:1,b:2"}).Explain(fmt.Errorf("wait for lock: %w", rejected))
	require.EqualError(t, err, "etcd is not responding at a:1,b:2: certificate required")
}
