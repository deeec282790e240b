package locker_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/PumpkinSeed/locker"
)

// underMutex calls work while holding a concurrency.Mutex, as the old version of the service does.
// If the Mutex's session is lost, it cancels the context passed to work, and returns an error.
//
// It has two limits of the Mutex. It doesn't notice if someone deletes the Mutex's key, so work
// continues. And in an etcd outage, it can block for 30 s or more even if ctx is done, because the
// requests that create and close the session, or that abandon a wait, don't use ctx.
func underMutex(
	ctx context.Context, etcd *clientv3.Client, name string, work func(ctx context.Context) error,
) (err error) {
	// Use twice the locker client's TTL, so that in an outage the locker lock is lost first.
	session, err := concurrency.NewSession(etcd, concurrency.WithTTL(30))
	if err != nil {
		return err
	}

	// A loss isn't certain: Close also finds no lease if it has to resend its request.
	errLost := errors.New("may have lost the Mutex: its lease is gone or could not be renewed")
	ctx, cancel := context.WithCancelCause(ctx)
	go func() {
		<-session.Done() // the lease expired, or session.Close was called
		cancel(errLost)
	}()

	defer func() {
		interrupted := context.Cause(ctx) == errLost
		closeErr := session.Close() // releases the Mutex, and reveals a lease that has just expired
		if interrupted || errors.Is(closeErr, rpctypes.ErrLeaseNotFound) {
			err = errLost // nil or context.Canceled would pass for success or a shutdown
		}
	}()

	mutex := concurrency.NewMutex(session, name)
	if err := mutex.Lock(ctx); err != nil {
		return err
	}
	return work(ctx)
}

// Migrate from etcd's concurrency.Mutex in two rolling deploys. In the first deploy, shown here,
// each replica acquires the locker lock and then the Mutex, because replicas that still run the old
// version use only the Mutex. The second deploy removes the Mutex.
func ExampleClient_Do_fromMutex() {
	endpoints := strings.Split(cmp.Or(os.Getenv("LOCKER_ENDPOINTS"), "127.0.0.1:2379"), ",")
	etcd, err := clientv3.New(locker.Config(endpoints, 5*time.Second))
	if err != nil {
		log.Fatal(err)
	}
	defer etcd.Close()

	ctx := context.Background()
	client, err := locker.NewFromClient(ctx, etcd, 15, locker.WithPrefix("example/locks/"))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	err = client.Do(ctx, "orders/7", "worker 7", func(ctx context.Context, _ int64) error {
		return underMutex(ctx, etcd, "example/orders/7", func(ctx context.Context) error {
			fmt.Println("holding both locks")
			return nil
		})
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output:
	// holding both locks
}
