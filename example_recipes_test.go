package locker_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

func ExampleClient_TryLock() {
	endpoints := strings.Split(cmp.Or(os.Getenv("LOCKER_ENDPOINTS"), "127.0.0.1:2379"), ",")
	client, err := locker.New(endpoints, 5, 15, context.Background()) // timeout and TTL in seconds
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	ctx := context.Background()
	report := client.TryLock(ctx, "example/try-lock", "worker 1")
	if report.Err != nil {
		log.Fatal(report.Err)
	}
	if report.Msg != locker.Success {
		return // someone else holds the lock
	}
	defer report.Unlock()

	// Contention is not an error.
	second := client.TryLock(ctx, "example/try-lock", "worker 2")
	fmt.Println(second.Msg, second.Err)
	// Output:
	// fail <nil>
}

func ExampleClient_Holder() {
	endpoints := strings.Split(cmp.Or(os.Getenv("LOCKER_ENDPOINTS"), "127.0.0.1:2379"), ",")
	client, err := locker.New(endpoints, 5, 15, context.Background()) // timeout and TTL in seconds
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	ctx := context.Background()
	_, err = client.Holder(ctx, "example/holder")
	if errors.As(err, new(locker.LockNotFound)) {
		fmt.Println("the lock is free")
	}

	report := client.TryLock(ctx, "example/holder", "worker 1")
	defer report.Unlock()
	holder, err := client.Holder(ctx, "example/holder")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("held by", holder.Value)
	fmt.Println("same token:", holder.Token == report.Token)
	// Output:
	// the lock is free
	// held by worker 1
	// same token: true
}

// One client acquires a lock and shuts down. Another client extends and releases the lock.
func ExampleReport_Detach() {
	endpoints := strings.Split(cmp.Or(os.Getenv("LOCKER_ENDPOINTS"), "127.0.0.1:2379"), ",")
	first, err := locker.New(endpoints, 5, 15, context.Background()) // timeout and TTL in seconds
	if err != nil {
		log.Fatal(err)
	}
	second, err := locker.New(endpoints, 5, 15, context.Background())
	if err != nil {
		log.Fatal(err)
	}
	defer second.Close()

	ctx := context.Background()
	report := first.TryLock(ctx, "example/detach", "alice")
	if report.Err != nil {
		log.Fatal(report.Err)
	}
	if report.Msg != locker.Success {
		log.Fatal("someone else holds the lock")
	}
	token, err := report.Detach(ctx, time.Minute) // use this token from now on, not report.Token
	if err != nil {
		log.Fatal(err)
	}
	first.Close() // does not release a detached lock

	until, err := second.Extend(ctx, "example/detach", token)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("still held:", time.Now().Before(until))

	if err := second.Release(ctx, "example/detach", token); err != nil {
		log.Fatal(err)
	}
	_, err = second.Extend(ctx, "example/detach", token)
	fmt.Println("lost after Release:", errors.Is(err, locker.ErrLost))
	// Output:
	// still held: true
	// lost after Release: true
}

// A long-running job yields its lock as soon as another caller is waiting for it.
func ExampleReport_Contended() {
	endpoints := strings.Split(cmp.Or(os.Getenv("LOCKER_ENDPOINTS"), "127.0.0.1:2379"), ",")
	client, err := locker.New(endpoints, 5, 15, context.Background()) // timeout and TTL in seconds
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	other, err := locker.New(endpoints, 5, 15, context.Background())
	if err != nil {
		log.Fatal(err)
	}
	defer other.Close()

	ctx := context.Background()
	batches := make(chan string)
	process := func(_ context.Context, batch string) error {
		fmt.Println("processed", batch)
		return nil
	}
	urgent := make(chan error)
	go func() {
		batches <- "batch 1" // the job holds the lock once it has received this
		urgent <- other.Do(ctx, "example/index", "urgent fix", func(context.Context, int64) error {
			fmt.Println("the urgent fix holds the lock")
			return nil
		})
	}()

	err = client.Do(ctx, "example/index", "reindexer", func(ctx context.Context, _ int64) error {
		contended := locker.ReportFromContext(ctx, "example/index").Contended()
		for {
			select {
			case batch := <-batches:
				if err := process(ctx, batch); err != nil {
					return err
				}
			case <-contended:
				return nil // Do hands the lock to the first waiter
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
	})
	if err := errors.Join(err, <-urgent); err != nil {
		log.Fatal(err)
	}
	// Output:
	// processed batch 1
	// the urgent fix holds the lock
}

// A migrator stands in for a migration library such as goose. Up returns the applied versions.
type migrator struct {
	Up func(ctx context.Context) ([]int64, error)
}

// migrate is the recipe for libraries with a Lock/Unlock plug-in in docs/recipes.md.
func migrate(ctx context.Context, client locker.Client, replica string, provider migrator) error {
	return client.Do(ctx, "migrations", replica, func(ctx context.Context, _ int64) error {
		_, err := provider.Up(ctx) // ctx is canceled if the lock is lost
		return err
	})
}

// When a replica loses its connection to etcd in the middle of a migration, the migration stops
// before another replica starts it again, but only if it honors its context.
func TestRecipe_Migration(t *testing.T) {
	for name, honorsContext := range map[string]bool{"honors the context": true, "ignores the context": false} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				connection := server.Etcd()
				a, err := locker.NewFromClient(t.Context(), connection, 15)
				require.NoError(t, err)
				defer a.Close()

				stopped := make(chan struct{})
				first := start(func() error {
					return migrate(t.Context(), a, "a", migrator{func(ctx context.Context) ([]int64, error) {
						defer close(stopped)
						if !honorsContext {
							ctx = context.WithoutCancel(ctx)
						}
						select {
						case <-time.After(time.Hour):
							return []int64{1}, nil
						case <-ctx.Done():
							return nil, ctx.Err()
						}
					}})
				})
				b, overlapped := server.NewClient(), false
				second := start(func() error {
					return migrate(t.Context(), b, "b", migrator{func(context.Context) ([]int64, error) {
						select {
						case <-stopped:
						default:
							overlapped = true
						}
						return []int64{1}, nil
					}})
				})

				require.NoError(t, connection.Close())
				require.NoError(t, <-second)
				require.Equal(t, !honorsContext, overlapped, "whether both replicas migrated at once")
				require.Error(t, <-first)
			})
		})
	}
}
