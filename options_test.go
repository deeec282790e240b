package locker_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/etcdtest/certs"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/lockertest"
)

// Every key gets the prefix, but callers never see it.
func TestWithPrefix(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		a := server.NewClient(locker.WithPrefix("locks/"))
		b := server.NewClient(locker.WithPrefix("locks/"))
		outside := server.NewClient()
		held := mustLock(t, a, "name", "a")
		waiting := startLock(t.Context(), b, "name", "b")

		all, err := outside.Holders(t.Context(), "")
		require.NoError(t, err)
		require.Len(t, all, 1)
		require.Equal(t, "locks/name", all[0].Name)
		require.Len(t, all[0].Waiters, 1)
		mustLock(t, outside, "name", "another lock")

		require.NoError(t, held.Unlock())
		require.NoError(t, (<-waiting).Unlock())
		for _, err := range []error{held.Unlock(), a.Unlock("name", nil), a.Lock("name", "", nil).Err} {
			require.Error(t, err)
			require.NotContains(t, err.Error(), "locks/")
		}
	})
}

// The client survives rotation of the CA, etcd's certificate and its own. While a file is half
// written, new connections fail with an error that names the file.
func TestUseCertificates_Rotation(t *testing.T) {
	clients := make(chan string, 1000) // the Common Name of each client that connects
	var server atomic.Pointer[tls.Config]
	trust := func(a certs.Authority) {
		server.Store(&tls.Config{
			NextProtos:   []string{"h2"},
			Certificates: []tls.Certificate{a.Issue(t, "etcd")},
			ClientAuth:   tls.RequireAndVerifyClientCert,
			ClientCAs:    a.Pool(),
			VerifyConnection: func(s tls.ConnectionState) error {
				clients <- s.PeerCertificates[0].Subject.CommonName
				return nil
			},
		})
	}
	address := serve(t, &tls.Config{
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return server.Load(), nil },
	})
	network := etcdtest.NewNetwork(t, []string{"https://" + address})

	dir := t.TempDir()
	old, successor := certs.NewAuthority(t), certs.NewAuthority(t)
	trust(old)
	files := old.IssueFiles(t, dir, "first")
	config := clientv3.Config{Endpoints: network.Endpoints()}
	require.NoError(t, locker.UseCertificates(&config, files.CA, files.Cert, files.Key))
	c, err := locker.NewFromConfig(t.Context(), config, 60, locker.WithTimeout(etcdtest.Soon))
	require.NoError(t, err)
	defer c.Close()
	held := mustLock(t, c, "held", "v")

	reconnect := func(client string) {
		network.Cut()
		mustLock(t, c, "for the "+client, "v")
		for etcdtest.Receive(t, clients) != client {
			// Skip the connections that were made with an earlier certificate.
		}
	}

	old.IssueFiles(t, dir, "second")
	reconnect("second")

	successor.IssueFiles(t, dir, "third")
	trust(successor)
	reconnect("third")

	complete, err := os.ReadFile(files.CA)
	require.NoError(t, err)
	require.NoError(t, os.Truncate(files.CA, int64(len(complete)/2)))
	network.Cut()
	etcdtest.Eventually(t, "an error names the file", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		r := c.LockWait(ctx, "other", "v", nil)
		return strings.Contains(fmt.Sprint(r.Err), "no certificates found in "+files.CA)
	})

	require.NoError(t, os.WriteFile(files.CA, complete, 0o600))
	mustLock(t, c, "name", "v")
	require.True(t, held.Held())
}

// A member's certificate must be valid for the endpoint's host.
func TestUseCertificates_Hosts(t *testing.T) {
	ca := certs.NewAuthority(t)
	files := ca.IssueFiles(t, t.TempDir(), "client")
	socket := t.TempDir() + "/socket"
	member := func(hosts ...string) *tls.Config {
		return &tls.Config{Certificates: []tls.Certificate{ca.Issue(t, "etcd", hosts...)}}
	}
	port := func(member *tls.Config) string {
		_, port, _ := strings.Cut(serve(t, member), ":")
		return port
	}

	check := func(t *testing.T, endpoints []string, settings *tls.Config, reason string) {
		config := locker.Config(endpoints, time.Minute)
		config.TLS = settings
		require.NoError(t, locker.UseCertificates(&config, files.CA, files.Cert, files.Key))
		etcd, err := clientv3.New(config)
		require.NoError(t, err)
		defer etcd.Close()

		if reason != "" {
			err := connectError(func(timeout time.Duration) error {
				_, err := locker.NewFromClient(t.Context(), etcd, 5, locker.WithTimeout(timeout))
				return err
			})
			require.ErrorContains(t, err, reason)
			return
		}

		client, err := locker.NewFromClient(t.Context(), etcd, 5, locker.WithTimeout(time.Minute))
		require.NoError(t, err)
		require.NoError(t, client.Close())
	}

	for _, c := range []struct {
		endpoints []string
		settings  *tls.Config
		reason    string // "" if the client connects
	}{
		{[]string{"https://127.0.0.1:" + port(member("127.0.0.1"))}, nil, ""},
		{[]string{"https://127.0.0.1:" + port(member("10.0.0.1"))}, nil, "certificate is valid for 10.0.0.1, not 127.0.0.1"},
		{[]string{"https://127.0.0.1:" + port(member("localhost"))}, nil, "cannot validate certificate for 127.0.0.1"},
		{[]string{"https://127.0.0.1:" + port(member("etcd-1"))}, &tls.Config{ServerName: "etcd-1"}, ""},
		{[]string{"https://127.0.0.1:" + port(member("etcd-1"))}, &tls.Config{InsecureSkipVerify: true}, ""},
		{[]string{"https://localhost:" + port(member("localhost"))}, nil, ""},
		{[]string{"https://localhost:" + port(member("127.0.0.1"))}, nil, "match localhost"},
		{[]string{"https://" + strings.Replace(etcdtest.Refused(t), "127.0.0.1", "localhost", 1), "https://127.0.0.1:" + port(member("127.0.0.1"))}, nil, ""},
		{[]string{"127.0.0.1:" + port(member("127.0.0.1"))}, nil, ""},
		{[]string{"127.0.0.1:" + port(nil)}, nil, "does not look like a TLS handshake"},
	} {
		check(t, c.endpoints, c.settings, c.reason)
	}

	t.Run("Unix", func(t *testing.T) {
		serveAt(t, "unix", socket, member("socket"))
		for _, scheme := range []string{"unix://", "unixs://"} {
			check(t, []string{scheme + socket}, nil /* settings */, "" /* reason */)
		}
	})
}

// A first endpoint with http:// turns off TLS for all of them, which must not happen silently.
func TestTLS_TurnedOff(t *testing.T) {
	t.Parallel()
	ca := certs.NewAuthority(t)
	files := ca.IssueFiles(t, t.TempDir(), "client")
	own := ca.Issue(t, "client")
	address := serve(t, nil /* security */)
	plain := []string{"http://" + address}

	connect := func(config clientv3.Config) error {
		c, err := locker.NewFromConfig(t.Context(), config, 5, locker.WithTimeout(time.Minute))
		if err != nil {
			return err
		}
		return c.Close()
	}

	const reason = "the first endpoint starts with http://, which turns off TLS"
	require.ErrorContains(t, locker.UseCertificates(&clientv3.Config{Endpoints: plain}, files.CA, "", ""), reason)
	for what, config := range map[string]clientv3.Config{
		"a CA":                 {Endpoints: plain, TLS: &tls.Config{RootCAs: ca.Pool()}},
		"a client certificate": {Endpoints: plain, TLS: &tls.Config{Certificates: []tls.Certificate{own}}},
		"a callback": {Endpoints: plain, TLS: &tls.Config{
			GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &own, nil },
		}},
		"a later endpoint": {Endpoints: []string{" HTTP://" + address, "HTTPS://" + address}},
	} {
		require.ErrorContains(t, connect(config), reason, what)
	}

	require.NoError(t, connect(clientv3.Config{Endpoints: plain, TLS: &tls.Config{}}), "an empty tls.Config")
}

func TestUseCertificates_Files(t *testing.T) {
	dir := t.TempDir()
	good := certs.NewAuthority(t).IssueFiles(t, dir, "client")
	other := certs.NewAuthority(t).IssueFiles(t, t.TempDir(), "client")
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	empty := write("empty", "")
	missing := filepath.Join(dir, "missing")

	for _, c := range []struct{ authorities, cert, key, says string }{
		{missing, "", "", missing},
		{empty, "", "", "no certificates found in " + empty},
		{good.Key, "", "", "no certificates found in " + good.Key},
		{good.CA, missing, good.Key, missing},
		{good.CA, good.Cert, missing, missing},
		{good.CA, good.Cert, empty, empty + ": tls: failed to find any PEM data"},
		{good.CA, good.Cert, other.Key, other.Key + ": tls: private key does not match public key"},
		{good.CA, good.Cert, "", "must be set together"},
		{good.CA, "", good.Key, "must be set together"},
	} {
		config := clientv3.Config{Endpoints: []string{"https://127.0.0.1:1"}}
		require.ErrorContains(t, locker.UseCertificates(&config, c.authorities, c.cert, c.key), c.says)
		require.Equal(t, clientv3.Config{Endpoints: []string{"https://127.0.0.1:1"}}, config)
	}

	require.ErrorContains(t, locker.UseCertificates(&clientv3.Config{}, good.CA, "", ""), "endpoints")
	var config clientv3.Config
	require.NoError(t, locker.UseCertificates(&config, "", "", ""))
	require.Empty(t, config)
}

// addServiceUser enables authentication and adds a user "service" with the root role. It returns an
// etcd client for the user root.
func addServiceUser(t *testing.T, server *lockertest.Server, password string) *clientv3.Client {
	t.Helper()
	etcd := server.Etcd()
	for _, user := range []string{"root", "service"} {
		_, err := etcd.UserAdd(t.Context(), user, password)
		require.NoError(t, err)
		_, err = etcd.UserGrantRole(t.Context(), user, "root")
		require.NoError(t, err)
	}
	_, err := etcd.AuthEnable(t.Context())
	require.NoError(t, err)

	config := server.Config()
	config.Username, config.Password = "root", password
	return newEtcd(t, config)
}

// fixedPassword returns a UsePassword callback for a password that never changes.
func fixedPassword(password string) func(context.Context) (string, error) {
	return func(context.Context) (string, error) { return password, nil }
}

// storedPassword returns a UsePassword callback that reads a secret store.
func storedPassword(store *atomic.Value) func(context.Context) (string, error) {
	return func(context.Context) (string, error) { return store.Load().(string), nil }
}

// A running client keeps its locks if the password changes in etcd shortly before it changes in the
// secret store.
func TestUsePassword_Changed(t *testing.T) {
	for what, connect := range map[string]func(t *testing.T, config clientv3.Config) (locker.Client, error){
		"NewFromConfig": func(t *testing.T, config clientv3.Config) (locker.Client, error) {
			return locker.NewFromConfig(t.Context(), config, 15)
		},
		"NewFromClient": func(t *testing.T, config clientv3.Config) (locker.Client, error) {
			config.Logger = clientv3.NewCtxClient(t.Context()).GetLogger() // discards everything
			return locker.NewFromClient(t.Context(), newEtcd(t, config), 15)
		},
	} {
		t.Run(what, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				root := addServiceUser(t, server, "first")
				var store atomic.Value
				store.Store("first")
				config := server.Config()
				require.NoError(t, locker.UsePassword(&config, "service", storedPassword(&store)))
				client, err := connect(t, config)
				require.NoError(t, err)
				defer client.Close()
				held := mustLock(t, client, "held", "v")

				for _, password := range []string{"second", "third"} {
					_, err = root.UserChangePassword(t.Context(), "service", password)
					require.NoError(t, err)
					time.Sleep(2 * time.Second)
					store.Store(password)
					time.Sleep(2 * lockertest.TTL)
					require.NoError(t, held.Cause())
					require.NoError(t, mustLock(t, client, "other", "v").Unlock())
				}
			})
		})
	}
}

// If the secret store gets the new password before etcd does, the client keeps using the old one
// until etcd rejects it, and no call fails.
func TestUsePassword_StoreFirst(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		root := addServiceUser(t, server, "first")
		var store atomic.Value
		store.Store("first")
		config := server.Config()
		require.NoError(t, locker.UsePassword(&config, "service", storedPassword(&store)))
		client, err := locker.NewFromConfig(t.Context(), config, 15)
		require.NoError(t, err)
		defer client.Close()

		before := "first"
		for _, password := range []string{"second", "third"} {
			time.Sleep(time.Minute)
			store.Store(password)
			for _, inEtcd := range []string{before, password} { // each change invalidates the auth token
				time.Sleep(2 * time.Second)
				_, err = root.UserChangePassword(t.Context(), "service", inEtcd)
				require.NoError(t, err)
				require.NoError(t, mustLock(t, client, "name", "v").Unlock())
			}
			before = password
		}
	})
}

// While the secret store is down, the client logs in again with its last password, without calling
// the callback. Once etcd rejects that password, errors include the store's failure, and the client
// backs off between calls to the callback.
func TestUsePassword_StoreDown(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		root := addServiceUser(t, server, "password")
		var calls atomic.Int64
		var down atomic.Bool
		readPassword := func(ctx context.Context) (string, error) {
			deadline, ok := ctx.Deadline()
			require.True(t, ok)
			require.LessOrEqual(t, time.Until(deadline), 5*time.Second)

			calls.Add(1)
			if down.Load() {
				return "", errors.New("the secret store is sealed")
			}
			return "password", nil
		}

		config := server.Config()
		require.NoError(t, locker.UsePassword(&config, "service", readPassword))
		client, err := locker.NewFromConfig(t.Context(), config, 15)
		require.NoError(t, err)
		defer client.Close()
		held := mustLock(t, client, "held", "v")

		down.Store(true)
		for range 3 {
			server.Freeze()
			time.Sleep(7 * time.Second)
			server.Thaw()
			_, err = root.UserChangePassword(t.Context(), "service", "password") // invalidates the auth token
			require.NoError(t, err)
			time.Sleep(2 * lockertest.TTL)
			require.NoError(t, held.Cause())
			require.NoError(t, mustLock(t, client, "other", "v").Unlock())
		}
		require.Equal(t, int64(1), calls.Load())

		_, err = root.UserChangePassword(t.Context(), "service", "another")
		require.NoError(t, err)
		err = client.Lock("name", "v", nil).Err
		require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
		require.ErrorContains(t, err, "read password for user service: the secret store is sealed")

		time.Sleep(time.Minute)
		require.Less(t, calls.Load(), int64(20))

		down.Store(false)
		time.Sleep(10 * time.Second)
		require.ErrorIs(t, client.Lock("name", "v", nil).Err, rpctypes.ErrAuthFailed)

		_, err = root.UserChangePassword(t.Context(), "service", "password")
		require.NoError(t, err)
		time.Sleep(10 * time.Second)
		require.NoError(t, mustLock(t, client, "name", "v").Unlock())
	})
}

// The auth token expires during a long outage, and the callback then hangs and ignores its context.
// The password hasn't changed, so the client keeps its lock, and Close doesn't wait.
func TestUsePassword_CallbackHangs(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		const ttl, outage = 120 * time.Second, 45 * time.Second
		root := addServiceUser(t, server, "password")

		var calls atomic.Int64
		config := server.Config()
		require.NoError(t, locker.UsePassword(&config, "service", func(context.Context) (string, error) {
			if calls.Add(1) > 1 {
				<-t.Context().Done()
			}
			return "password", nil
		}))

		var noQuorum atomic.Bool
		config.DialOptions = append(config.DialOptions, intercept(func(_ context.Context, req any, send func() error) error {
			if _, isLogin := req.(*pb.AuthenticateRequest); isLogin && noQuorum.Load() {
				return rpctypes.ErrGRPCNoLeader
			}
			return send()
		}))
		client, err := locker.NewFromConfig(context.Background(), config, int64(ttl.Seconds()))
		require.NoError(t, err)
		defer client.Close()
		held := mustLock(t, client, "held", "v")

		noQuorum.Store(true)
		_, err = root.UserChangePassword(t.Context(), "service", "password") // invalidates the auth token
		require.NoError(t, err)
		for began := time.Now(); time.Since(began) < outage; {
			require.Error(t, client.Lock("other", "v", nil).Err)
		}
		noQuorum.Store(false)

		time.Sleep(2 * ttl)
		require.NoError(t, held.Cause())
		require.EqualValues(t, 2, calls.Load())
		require.NoError(t, client.Close())
	})
}

// UsePassword does not change the passwords in a program's own Authenticate requests on the same
// etcd client.
func TestUsePassword_OtherLogins(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		addServiceUser(t, server, "password")
		config := server.Config()
		require.NoError(t, locker.UsePassword(&config, "service", fixedPassword("password")))
		etcd, err := clientv3.New(config)
		require.NoError(t, err)
		defer etcd.Close()

		_, err = etcd.Authenticate(t.Context(), "root", "password")
		require.NoError(t, err)

		for _, user := range []string{"service", "another"} {
			_, err = etcd.Authenticate(t.Context(), user, "wrong")
			require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
		}
	})
}

// Long-running calls survive a password that changes in etcd 80 s before it changes in the secret
// store. For a new client, the stale password is an error.
func TestUsePassword_EtcdFirst(t *testing.T) {
	for what, call := range longRunningAndShare {
		t.Run(what, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				root := addServiceUser(t, server, "first")
				var store atomic.Value
				store.Store("first")
				config := server.Config()
				require.NoError(t, locker.UsePassword(&config, "service", storedPassword(&store)))
				client, err := locker.NewFromConfig(t.Context(), config, 15)
				require.NoError(t, err)
				defer client.Close()

				done := make(chan struct{}, 10)
				ctx, cancel := context.WithCancel(t.Context())
				ended := start(func() error { return call(ctx, client, func() { done <- struct{}{} }) })
				time.Sleep(10*time.Minute - time.Second) // the job is due in a second

				_, err = root.UserChangePassword(t.Context(), "service", "second")
				require.NoError(t, err)
				time.Sleep(80 * time.Second)
				require.Empty(t, ended)

				another := server.Config()
				require.NoError(t, locker.UsePassword(&another, "service", fixedPassword("first")))
				_, err = locker.NewFromConfig(t.Context(), another, 15)
				require.ErrorIs(t, err, rpctypes.ErrAuthFailed)

				for len(done) > 0 {
					<-done
				}
				store.Store("second")
				time.Sleep(30 * time.Second)
				require.NoError(t, mustLock(t, client, "other", "v").Unlock())
				require.Empty(t, ended)
				if what != "Follow" { // Follow sees no change, because no one acquires the lock
					<-done
				}

				cancel()
				require.ErrorIs(t, <-ended, context.Canceled)
			})
		})
	}
}

// If authentication is enabled while a client is running, and etcd has never accepted its password,
// long-running calls eventually fail.
func TestUsePassword_NeverAccepted(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		config := server.Config()
		require.NoError(t, locker.UsePassword(&config, "service", fixedPassword("wrong")))
		client, err := locker.NewFromConfig(t.Context(), config, 15)
		require.NoError(t, err)
		defer client.Close()

		mustLock(t, server.NewClient(), "name", "another client")
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		ended := start(func() error { return longRunning["Lead"](ctx, client, nil) })
		time.Sleep(time.Minute)

		addServiceUser(t, server, "password")
		require.ErrorIs(t, <-ended, rpctypes.ErrAuthFailed)
	})
}

// The client keeps its locks when a secret store rotates users as Vault does, by creating the next
// user and later deleting the previous one.
func TestUseLogin(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		root := addServiceUser(t, server, "password")
		var n atomic.Int64
		current := func(context.Context) (string, string, error) {
			name := fmt.Sprint("v-", n.Load())
			return name, "password of " + name, nil
		}
		next := func() {
			n.Add(1)
			user, password, _ := current(t.Context())
			_, err := root.UserAdd(t.Context(), user, password)
			require.NoError(t, err)
			_, err = root.UserGrantRole(t.Context(), user, "root")
			require.NoError(t, err)
		}

		next()
		config := server.Config()
		require.NoError(t, locker.UseLogin(&config, current))
		client, err := locker.NewFromConfig(t.Context(), config, 15)
		require.NoError(t, err)
		defer client.Close()
		held := mustLock(t, client, "held", "v")

		for range 5 {
			last, _, _ := current(t.Context())
			next()
			time.Sleep(time.Minute)
			_, err = root.UserDelete(t.Context(), last)
			require.NoError(t, err)

			require.NoError(t, mustLock(t, client, "other", "v").Unlock())
			time.Sleep(2 * lockertest.TTL)
			require.NoError(t, held.Cause())
		}
	})
}

// notUTF8 is "two" as Windows PowerShell saves it, which protobuf can't send.
const notUTF8 = "\xff\xfet\x00w\x00o\x00"

// Credentials that aren't valid UTF-8 count as wrong ones: the client asks for them again, and its
// locks and long-running calls survive.
func TestUseLogin_NotUTF8(t *testing.T) {
	for what, invalid := range map[string][2]string{
		"password":  {"service", notUTF8},
		"user name": {"caf\xe9", "second"},
	} {
		t.Run(what, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				root := addServiceUser(t, server, "first")
				var store atomic.Pointer[[2]string]
				store.Store(&[2]string{"service", "first"})
				read := func(context.Context) (string, string, error) {
					login := store.Load()
					return login[0], login[1], nil
				}

				config := server.Config()
				require.NoError(t, locker.UseLogin(&config, read))
				client, err := locker.NewFromConfig(t.Context(), config, 15)
				require.NoError(t, err)
				defer client.Close()
				held := mustLock(t, client, "held", "v")

				store.Store(&invalid)
				_, err = root.UserChangePassword(t.Context(), "service", "second")
				require.NoError(t, err)
				err = client.Lock("other", "v", nil).Err
				require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
				require.ErrorContains(t, err, "not valid UTF-8")
				require.NotContains(t, err.Error(), invalid[1])
				require.True(t, utf8.ValidString(err.Error()))
				led := start(func() error { return client.Lead(t.Context(), "leader", "v", noWork) })

				store.Store(&[2]string{"service", "second"})
				time.Sleep(2 * lockertest.TTL)
				require.NoError(t, held.Cause())
				require.NoError(t, <-led)
			})
		})
	}
}

// Fixed credentials that aren't valid UTF-8 fail immediately, whoever sends the login.
func TestLogin_NotUTF8(t *testing.T) {
	for what, connect := range map[string]func(*testing.T, clientv3.Config) error{
		"NewFromConfig": func(t *testing.T, config clientv3.Config) error {
			_, err := locker.NewFromConfig(t.Context(), config, 15)
			return err
		},
		"RejectOldCluster": func(t *testing.T, config clientv3.Config) error {
			config.RejectOldCluster = true
			_, err := locker.NewFromConfig(t.Context(), config, 15)
			return err
		},
		"NewFromClient": func(t *testing.T, config clientv3.Config) error {
			user, password := config.Username, config.Password
			config.Username, config.Password = "", ""
			etcd := newEtcd(t, config)
			etcd.Username, etcd.Password = user, password
			_, err := locker.NewFromClient(t.Context(), etcd, 15)
			return err
		},
		"clientv3.New with Config": func(t *testing.T, config clientv3.Config) error {
			base := locker.Config(config.Endpoints, 5*time.Second)
			config.DialTimeout, config.Logger = base.DialTimeout, base.Logger
			config.DialOptions = append(base.DialOptions, config.DialOptions...)
			_, err := clientv3.New(config)
			return err
		},
	} {
		t.Run(what, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				addServiceUser(t, server, "secret")
				for user, password := range map[string]string{"service": "secret\xe9", "caf\xe9": "secret"} {
					config := server.Config()
					config.Username, config.Password = user, password

					began := time.Now()
					err := connect(t, config)
					require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
					require.ErrorContains(t, err, "not valid UTF-8")
					require.NotContains(t, err.Error(), "secret")
					require.Zero(t, time.Since(began))
				}
			})
		})
	}
}

// The constructors accept the same combinations of credentials as clientv3.New, which rejects an
// auth token beside a user name or a password.
func TestCredentials_Combinations(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		for _, c := range []struct {
			authToken, user, password string
			want                      error
		}{
			{"", "service", "", nil},
			{"", "", "secret", nil},
			{"", "service", "secret", nil},
			{"jwt", "", "", nil},
			{"jwt", "service", "", clientv3.ErrMutuallyExclusiveCfg},
			{"jwt", "", "secret", clientv3.ErrMutuallyExclusiveCfg},
			{"jwt", "service", "secret", clientv3.ErrMutuallyExclusiveCfg},
		} {
			config := server.Config()
			config.Token, config.Username, config.Password = c.authToken, c.user, c.password

			fromConfig, err := locker.NewFromConfig(t.Context(), config, 15)
			require.ErrorIs(t, err, c.want, c)
			etcd, err := clientv3.New(config)
			require.ErrorIs(t, err, c.want, c)
			if c.want != nil {
				continue
			}

			fromClient, err := locker.NewFromClient(t.Context(), etcd, 15)
			require.NoError(t, err, c)
			for _, client := range []locker.Client{fromConfig, fromClient} {
				require.NoError(t, mustLock(t, client, "name", "v").Unlock())
				require.NoError(t, client.Close())
			}
			require.NoError(t, etcd.Close())
		}
	})
}

func TestUsePassword_InvalidArguments(t *testing.T) {
	errStore := errors.New("no such secret")
	constant := func(text string, err error) func(context.Context) (string, error) {
		return func(context.Context) (string, error) { return text, err }
	}

	for says, c := range map[string]struct {
		user     string
		password func(context.Context) (string, error)
	}{
		"read password for user: username or password is empty":      {"", constant("p", nil)},
		"read password for user user: username or password is empty": {"user", constant("", nil)},
		"read password for user user: no such secret":                {"user", constant("p", errStore)},
		"user user: username or password is not valid UTF-8":         {"user", constant(notUTF8, nil)},
		"nil callback": {"user", nil},
	} {
		var config clientv3.Config
		require.ErrorContains(t, locker.UsePassword(&config, c.user, c.password), says)
		require.Empty(t, config)
	}

	require.ErrorContains(t, locker.UseLogin(&clientv3.Config{}, nil), "nil callback")
}

// With any version of the etcd client, a new client logs in at most twice: once for the etcd client
// itself, and once for all of the library's requests.
func TestLoginsAtTheStart(t *testing.T) {
	cluster := memetcd.New(memetcd.Config{Members: 3})
	defer cluster.Close()
	var endpoints []string
	for _, m := range cluster.Members() {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		stop := m.Serve(listener)
		defer stop()
		endpoints = append(endpoints, listener.Addr().String())
	}
	(&proxy{Cluster: cluster}).addUser(t, "service", "name")

	var logins atomic.Int64
	countLogins := intercept(func(_ context.Context, req any, send func() error) error {
		if _, ok := req.(*pb.AuthenticateRequest); ok {
			logins.Add(1)
		}
		return send()
	})
	config := clientv3.Config{Endpoints: endpoints, Username: "service", Password: "service"}
	config.DialOptions = append(config.DialOptions, countLogins)

	client, err := locker.NewFromConfig(t.Context(), config, 60)
	require.NoError(t, err)
	defer client.Close()
	mustLock(t, client, "name", "v")
	require.LessOrEqual(t, logins.Load(), int64(2))
}
