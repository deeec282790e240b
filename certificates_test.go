package locker_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/etcdtest/certs"
)

// The client outlives new authorities, and new certificates of etcd and of its own. It cannot
// connect while a file is half written.
func TestUseCertificates_Replaced(t *testing.T) {
	clients := make(chan string, 1000) // the names in their certificates
	var server atomic.Pointer[tls.Config]
	trust := func(a certs.Authority) {
		server.Store(&tls.Config{
			NextProtos: []string{"h2"}, Certificates: []tls.Certificate{a.Issue(t, "etcd")}, ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: a.Pool(),
			VerifyConnection: func(s tls.ConnectionState) error {
				clients <- s.PeerCertificates[0].Subject.CommonName
				return nil
			},
		})
	}
	address := serve(t, &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return server.Load(), nil }})
	network := etcdtest.NewNetwork(t, []string{"https://" + address})
	dir, old, successor := t.TempDir(), certs.NewAuthority(t), certs.NewAuthority(t)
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
		return strings.Contains(fmt.Sprint(c.LockWait(ctx, "other", "v", nil).Err), "no certificates found in "+files.CA)
	})
	require.NoError(t, os.WriteFile(files.CA, complete, 0o600))
	mustLock(t, c, "name", "v")
	require.True(t, held.Held())
}

// The host of each endpoint must be in the certificate of the member.
func TestUseCertificates_Hosts(t *testing.T) {
	authority := certs.NewAuthority(t)
	files := authority.IssueFiles(t, t.TempDir(), "client")
	socket := t.TempDir() + "/socket"
	member := func(hosts ...string) *tls.Config {
		return &tls.Config{Certificates: []tls.Certificate{authority.Issue(t, "etcd", hosts...)}}
	}
	port := func(member *tls.Config) string {
		_, port, _ := strings.Cut(serve(t, member), ":")
		return port
	}
	serveAt(t, "unix", socket, member("socket"))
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
		{[]string{"http://127.0.0.1:" + port(nil)}, nil, ""},
		{[]string{"unix://" + socket}, nil, ""},
		{[]string{"unixs://" + socket}, nil, ""},
	} {
		config := locker.Config(c.endpoints, time.Minute)
		config.TLS = c.settings
		require.NoError(t, locker.UseCertificates(&config, files.CA, files.Cert, files.Key))
		etcd, err := clientv3.New(config)
		require.NoError(t, err)
		defer etcd.Close()
		if c.reason != "" {
			require.ErrorContains(t, refusal(func(timeout time.Duration) error {
				_, err := locker.NewFromClient(t.Context(), etcd, 5, locker.WithTimeout(timeout))
				return err
			}), c.reason)
			continue
		}
		client, err := locker.NewFromClient(t.Context(), etcd, 5, locker.WithTimeout(time.Minute))
		require.NoError(t, err)
		require.NoError(t, client.Close())
	}
}

func TestUseCertificates_Files(t *testing.T) {
	dir := t.TempDir()
	good, other := certs.NewAuthority(t).IssueFiles(t, dir, "client"), certs.NewAuthority(t).IssueFiles(t, t.TempDir(), "client")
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
