//go:build schedule

package main

import (
	"context"
	"errors"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
)

// often is a schedule that ticks every 250 ms.
type often struct{}

func (often) Next(t time.Time) time.Time {
	const interval = 250 * time.Millisecond
	return t.Truncate(interval).Add(interval)
}

func init() {
	if user, password, ok := strings.Cut(os.Getenv("ETCDCTL_USER"), ":"); ok {
		connect = func(endpoints []string) (locker.Client, error) {
			config := locker.Config(endpoints, timeout*time.Second)
			config.Username, config.Password = user, password
			etcd, err := clientv3.New(config) // stays open until the program exits
			if err != nil {
				return locker.Client{}, err
			}
			return locker.NewFromClient(context.Background(), etcd, ttl)
		}
	}

	work = func(ctx context.Context, client locker.Client, name, value string, job func(tick time.Time) error) error {
		err := client.Schedule(ctx, name, value, often{}, func(_ context.Context, tick time.Time, _ int64) error {
			return job(tick)
		})
		if errors.Is(err, context.Canceled) {
			return nil
		}
		return err
	}
}
