// This program uses the library and both adapters. Its arguments are the etcd endpoints.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/go-co-op/gocron/v2"
	"github.com/prometheus/client_golang/prometheus"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	lockergocron "github.com/PumpkinSeed/locker/extra/gocron"
	lockerprometheus "github.com/PumpkinSeed/locker/extra/prometheus"
)

func main() {
	metrics := lockerprometheus.New("service", func(string) string { return "orders" })
	config := clientv3.Config{Endpoints: os.Args[1:]}
	client, err := locker.NewFromConfig(context.Background(), config, 15, locker.WithObserver(metrics.Observe))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	prometheus.MustRegister(metrics.Collector(client))

	leader := lockergocron.NewLeader(client, "scheduler", "replica 1")
	scheduler, err := gocron.NewScheduler(gocron.WithDistributedLocker(leader))
	if err != nil {
		log.Fatal(err)
	}
	defer scheduler.Shutdown()

	fmt.Println(client.Lock("orders/7", "worker 3", nil).Msg)
}
