// Command service is an example of a replicated service that uses locker. It locks orders in an
// HTTP API, runs a scheduled job on one replica per tick, and elects a leader. See README.md for
// how to run it.
package main

import (
	"context"
	"flag"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/prometheus/client_golang/prometheus"
)

func main() {
	host, _ := os.Hostname()
	etcd := flag.String("etcd", "127.0.0.1:2379", "comma-separated etcd `endpoints`")
	authorities := flag.String("cacert", "", "CA certificate `file` for verifying etcd")
	cert := flag.String("cert", "", "client certificate `file` for mutual TLS")
	key := flag.String("key", "", "private key `file` for the client certificate")
	address := flag.String("listen", "127.0.0.1:8080", "`address` to serve the HTTP API on")
	replica := flag.String("replica", host, "`name` of this replica")
	schedule := flag.String("schedule", "*/5 * * * *", "cron `expression` for the report job")
	ttl := flag.Int64("ttl", 15, "lock TTL in `seconds`: how long a crashed replica's locks stay held")
	flag.Parse()

	log := slog.New(slog.NewJSONHandler(os.Stdout, nil)).With("replica", *replica)
	config := locker.Config(strings.Split(*etcd, ","), 5*time.Second)
	err := locker.UseCertificates(&config, *authorities, *cert, *key)
	if user := os.Getenv("ETCD_USER"); err == nil && user != "" {
		// UsePassword rereads the file when the password is rotated. With a fixed password, the
		// service would exit a minute after etcd started rejecting its requests.
		err = locker.UsePassword(&config, user, func(context.Context) (string, error) {
			text, err := os.ReadFile(os.Getenv("ETCD_PASSWORD_FILE"))
			return strings.TrimSpace(string(text)), err
		})
	}
	if err == nil {
		err = run(&shop{replica: *replica, log: log, config: config, ttl: *ttl}, *address, *schedule)
	}
	if err != nil {
		log.Error("service failed", "cause", err)
		os.Exit(1)
	}
}

// run serves the shop on address until it fails or the process receives a shutdown signal.
func run(s *shop, address, schedule string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	s.log.Info("listening", "address", listener.Addr().String())

	return s.serve(ctx, listener, schedule, prometheus.NewRegistry())
}
