package locker_test

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/PumpkinSeed/locker"
)

// underMutex calls work while holding a concurrency.Mutex, as the old version of the service does.
// The context passed to work is canceled if the Mutex is lost.
func underMutex(
	ctx context.Context, etcd *clientv3.Client, name string, work func(ctx context.Context) error,
) error {
	// Use twice the locker client's TTL, so that in an outage the locker lock is lost first.
	session, err := concurrency.NewSession(etcd, concurrency.WithTTL(30))
	if err != nil {
		return err
	}
	defer session.Close() // releases the Mutex

	ctx, cancel := context.WithCancel(ctx)
	go func() {
		<-session.Done() // the lease expired, or session.Close was called
		cancel()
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
