package everyday

import (
	"context"
	"crypto/tls"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/etcdtest/certs"
)

const (
	user    = "service" // may read and write only the keys under prefix
	prefix  = "locks/"
	timeout = 5 * time.Second // the default request timeout
)

// An auth is how the service authenticates to etcd.
type auth string

const (
	anonymous   auth = "anonymous" // authentication is disabled
	password    auth = "password"
	certificate auth = "certificate" // etcd takes the user from the client certificate
)

var auths = []auth{password, anonymous, certificate}

// An identity is the service's client certificate, in the two forms that programs configure. The
// zero value configures no TLS.
type identity struct {
	files certs.Files
	tls   *tls.Config
}

// A setup is one way for a service to create its client.
type setup struct {
	name  string
	auth  auth
	plain bool // the service passes its own etcd client, created without locker.Config
}

var setups = []setup{
	{name: "New", auth: anonymous},
	{name: "NewFromConfig+password", auth: password},
	{name: "NewFromClient", plain: true, auth: anonymous},
	{name: "NewFromClient+password", plain: true, auth: password},
	{name: "NewFromConfig+certificate", auth: certificate},
	{name: "NewFromClient+certificate", plain: true, auth: certificate},
}

// virtualSetups returns the setups that go through a situation in virtual time. The in-memory
// network has no TLS, so a client with a certificate behaves like an anonymous one there, unless
// roles change.
func virtualSetups(s situation) (fitting []setup) {
	for _, setup := range setups {
		if setup.auth == certificate && !s.changesRoles {
			continue
		}
		if s.existsWith(setup.auth) {
			fitting = append(fitting, setup)
		}
	}
	return fitting
}

// A constructor creates a client, which closes when ctx is canceled.
type constructor func(ctx context.Context) (locker.Client, error)

// constructor returns a function that creates clients with this setup. A plain setup's clients
// share one etcd client, which is created right away: clientv3.New is not under test.
func (s setup) constructor(w *world, g group, ttl time.Duration) (constructor, error) {
	seconds := int64(ttl.Seconds())
	config := clientv3.Config{Endpoints: w.endpoints(g)}
	if s.auth == password {
		config.Username = user
		config.Password = etcdtest.PasswordOf(user)
	}

	switch {
	case s.plain:
		cli, err := s.connectPlain(w, config)
		if err != nil {
			return nil, err
		}
		return func(ctx context.Context) (locker.Client, error) {
			return locker.NewFromClient(ctx, cli, seconds)
		}, nil

	case s.auth == anonymous:
		return func(ctx context.Context) (locker.Client, error) {
			return locker.New(config.Endpoints, int64(timeout.Seconds()), seconds, ctx)
		}, nil

	default:
		files := w.identity.files
		if err := locker.UseCertificates(&config, files.CA, files.Cert, files.Key); err != nil {
			return nil, err
		}
		return func(ctx context.Context) (locker.Client, error) {
			return locker.NewFromConfig(ctx, config, seconds)
		}, nil
	}
}

// connectPlain creates the service's own etcd client, which is closed when the test is over.
func (s setup) connectPlain(w *world, config clientv3.Config) (*clientv3.Client, error) {
	config.TLS = w.identity.tls
	config.Logger = clientv3.NewCtxClient(context.Background()).GetLogger() // discards everything
	config.DialOptions = []grpc.DialOption{grpc.WithContextDialer(dialAddress)}

	cli, err := clientv3.New(config)
	if err != nil {
		return nil, err
	}
	w.t.Cleanup(func() { cli.Close() })
	return cli, nil
}
