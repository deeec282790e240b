package connect

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/internal/etcd"
)

// ReadTTL is the TTL that commands pass to [Settings.Connect] if they acquire no locks.
const ReadTTL = 0

// A Conn is an open connection to etcd.
type Conn struct {
	*Settings
	Locks locker.Client
	Etcd  *etcd.Client // the resilient client inside Locks, so every request survives one bad member
}

// NewConn returns a [Conn] that wraps an existing client.
func (c *Settings) NewConn(locks locker.Client) *Conn { return &Conn{c, locks, etcd.Inside(locks)} }

// Connect opens a connection that lasts until ctx is done. The caller must close it before then.
func (c *Settings) Connect(ctx context.Context, ttl time.Duration) (*Conn, error) {
	if c.client == nil {
		var err error
		if c.client, err = c.clientConfig(); err != nil {
			return nil, err
		}
	}
	config := *c.client
	config.DialTimeout = max(0, time.Duration(c.DialTimeout))
	locks, err := locker.NewFromConfig(ctx, config, int64(ttl.Seconds()), c.options()...)
	if err != nil {
		// Unwrap the error, because Explain adds the endpoints itself.
		return nil, c.Explain(cmp.Or(errors.Unwrap(err), err))
	}
	return c.NewConn(locks), nil
}

// clientConfig returns the configuration that all connections share. That includes the dialer, so
// that a retry can use the result of a slow DNS lookup.
func (c *Settings) clientConfig() (*clientv3.Config, error) {
	endpoints := strings.Split(cmp.Or(string(c.endpoints), defaultEndpoints), ",")
	config := clientv3.Config{Endpoints: endpoints}
	config.DialOptions = append(config.DialOptions, etcd.NewDialer())

	config.Username, config.Password = c.credentials()
	if config.Username != "" && config.Password == "" {
		return nil, exit.Usagef("user %q requires a password; use --user NAME:PASSWORD or set ETCDCTL_PASSWORD", config.Username)
	}

	isHTTPS := func(endpoint string) bool { return strings.HasPrefix(endpoint, "https://") }
	if !c.insecure || c.cacert != "" || c.cert != "" || slices.ContainsFunc(endpoints, isHTTPS) {
		config.TLS = &tls.Config{InsecureSkipVerify: c.skipVerify}
	}
	if err := locker.UseCertificates(&config, c.cacert, c.cert, c.key); err != nil {
		return nil, exit.Usagef("%v", err)
	}
	return &config, nil
}

// LoginTimeout returns how long [Settings.Connect] waits for a login.
func (c *Settings) LoginTimeout() cli.Duration { return max(c.DialTimeout, c.Timeout) }

// options returns the client options. With LOCKER_DEBUG=1, the client logs to standard error,
// because standard output belongs to the command.
func (c *Settings) options() []locker.Option {
	options := []locker.Option{locker.WithTimeout(time.Duration(c.Timeout))}
	if os.Getenv("LOCKER_DEBUG") == "1" {
		options = append(options, locker.WithLogger(slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug}))))
	} else if c.ReportMembers {
		options = append(options, locker.WithLogger(slog.New(memberLog{})))
	}
	return options
}

// Close releases all locks and closes the connection.
func (c *Conn) Close() error { return c.Locks.Close() }

// Explain replaces an error that means etcd is unreachable or unresponsive with one that includes
// troubleshooting advice. It returns other errors unchanged.
func (c *Settings) Explain(err error) error {
	status := exit.StatusOf(err)
	if status != exit.Unreachable && !(status == exit.Other && errors.Is(err, context.DeadlineExceeded)) {
		return err
	}
	endpoints := cmp.Or(string(c.endpoints), defaultEndpoints)
	if c.file != "" {
		endpoints += " (set in " + c.file + ")"
	}
	text := "etcd is not responding at " + endpoints
	if last := etcd.LastAttempt(err); last != nil {
		text += ": " + last.Error()
		if strings.Contains(text, "http2: frame too large") || strings.Contains(text, "missing selected ALPN") {
			text = "found a web server instead of etcd at " + endpoints + "; check the port"
		}
	} else if c.endpoints != "" {
		text += "; check the network and that the cluster has quorum"
		if c.user != "" {
			text += "; if many clients authenticate at the same time, increase --dial-timeout (currently " + c.LoginTimeout().String() + ")"
		}
	}
	if c.endpoints == "" {
		text = "no endpoints configured, and " + text + "\n" +
			"Set the endpoints with --endpoints, ETCDCTL_ENDPOINTS or " + configFile + ". To start a local etcd, run this in a clone of the locker repository:\n" +
			"  go run -C tests go.etcd.io/etcd/server/v3"
	}
	return exit.Failure{Status: exit.Unreachable, Text: text, Transient: true}
}
