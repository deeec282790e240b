package request_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
)

// intercepted returns the configuration with one more interceptor.
func intercepted(config clientv3.Config, interceptor grpc.UnaryClientInterceptor) clientv3.Config {
	config.DialOptions = append(slices.Clip(config.DialOptions), grpc.WithChainUnaryInterceptor(interceptor))
	return config
}

// The client recognizes a rejected auth token and a rejected password inside other errors.
func TestClient_InterceptorWrapsErrors(t *testing.T) {
	wrap := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		if err := invoke(ctx, method, req, reply, cc, opts...); err != nil {
			return fmt.Errorf("%s: %w", method, err)
		}
		return nil
	}
	eachWay(t, func(t *testing.T, w *world, create way) {
		w.enableAuth()
		config := w.config(all...)
		password := "outdated"
		err := locker.UsePassword(&config, "root", func(context.Context) (string, error) { return password, nil })
		require.NoError(t, err)
		password = "secret"
		c, _ := create(w, context.Background(), intercepted(config, wrap))

		w.ExpireTokens()
		require.NoError(t, work(c))
	})
}

// After an outage in which only logins got no response, the client is back within a minute.
func TestClient_SwallowedLogins(t *testing.T) {
	for _, endpoints := range [][]string{{"a"}, all} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, all...)
			w.enableAuth()
			c := w.fromConfig(context.Background(), w.config(endpoints...))

			w.loginTime.Store(int64(time.Hour))
			w.ExpireTokens()
			require.ErrorIs(t, work(c), locker.ErrNoAnswer)

			w.loginTime.Store(0)
			time.Sleep(time.Minute)
			require.NoError(t, work(c))
		})
	}
}
