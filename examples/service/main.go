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
	clientv3 "go.etcd.io/etcd/client/v3"
)

// loginTimeout limits the first login to etcd.
const loginTimeout = 5 * time.Second

func main() {
	host, _ := os.Hostname() // only the default for -replica
	endpoints := flag.String("etcd", "127.0.0.1:2379", "comma-separated etcd `endpoints`")
	caFile := flag.String("cacert", "", "CA certificate `file` for verifying etcd")
	certFile := flag.String("cert", "", "client certificate `file` for mutual TLS")
	keyFile := flag.String("key", "", "private key `file` for the client certificate")
	address := flag.String("listen", "127.0.0.1:8080", "`address` to serve the HTTP API on")
	replica := flag.String("replica", host, "`name` of this replica")
	schedule := flag.String("schedule", "*/5 * * * *", "cron `expression` for the report job")
	ttl := flag.Int64("ttl", 15, "lock TTL in `seconds`: how long a crashed replica's locks stay held")
	flag.Parse()

	log := slog.New(slog.NewJSONHandler(os.Stdout, nil)).With("replica", *replica)
	fatal := func(err error) {
		log.Error("service failed", "cause", err)
		os.Exit(1)
	}

	config := locker.Config(strings.Split(*endpoints, ","), loginTimeout)
	if err := useCredentials(&config, *caFile, *certFile, *keyFile); err != nil {
		fatal(err)
	}

	s := &shop{replica: *replica, log: log, config: config, ttl: *ttl}
	if err := run(s, *address, *schedule); err != nil {
		fatal(err)
	}
}

// useCredentials adds the given TLS files to config, and a password if ETCD_USER is set.
func useCredentials(config *clientv3.Config, caFile, certFile, keyFile string) error {
	if err := locker.UseCertificates(config, caFile, certFile, keyFile); err != nil {
		return err
	}

	user := os.Getenv("ETCD_USER")
	if user == "" {
		return nil
	}

	// UsePassword rereads the file when the password is rotated. With a fixed password, the
	// service would exit a minute after etcd started rejecting its requests.
	return locker.UsePassword(config, user, func(context.Context) (string, error) {
		text, err := os.ReadFile(os.Getenv("ETCD_PASSWORD_FILE"))
		return strings.TrimSpace(string(text)), err
	})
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
