// Package creds gives an etcd client credentials that can be rotated while it runs: TLS files that
// are reloaded for each connection, and passwords that are fetched again when etcd rejects them.
package creds

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// UseCertificates configures TLS from the PEM files at the given paths. An empty ca selects the
// system roots, and an empty cert disables mutual TLS. config must have an endpoint; if the first
// one starts with http://, the files are checked but not used.
func UseCertificates(config *clientv3.Config, ca, cert, key string) error {
	files := tlsFiles{ca: ca, cert: cert, key: key, base: cmp.Or(config.TLS, &tls.Config{}).Clone()}
	initial, err := files.load()
	if err != nil {
		return err
	}
	if scheme, _, _ := strings.Cut(config.Endpoints[0], "://"); strings.EqualFold(scheme, "http") {
		return nil
	}
	files.TransportCredentials = credentials.NewTLS(initial)
	config.DialOptions = append(slices.Clip(config.DialOptions), grpc.WithTransportCredentials(files))
	return nil
}

// tlsFiles are gRPC transport credentials that reload their files on every handshake. The callbacks
// in tls.Config aren't enough: they don't receive the server's address, so they can't verify a
// certificate issued for an IP address.
type tlsFiles struct {
	credentials.TransportCredentials // provides the remaining methods
	ca, cert, key                    string
	base                             *tls.Config // all other TLS settings
}

func (f tlsFiles) ClientHandshake(ctx context.Context, server string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	config, err := f.load()
	if err != nil {
		return nil, nil, err
	}
	return credentials.NewTLS(config).ClientHandshake(ctx, cmp.Or(config.ServerName, server), conn)
}

func (f tlsFiles) Clone() credentials.TransportCredentials { return f }

func (f tlsFiles) load() (*tls.Config, error) {
	config := f.base.Clone()
	if f.ca != "" {
		text, err := os.ReadFile(f.ca)
		if err != nil {
			return nil, err
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(text) {
			return nil, fmt.Errorf("no certificates found in %s", f.ca)
		}
	}
	if f.cert != "" {
		pair, err := tls.LoadX509KeyPair(f.cert, f.key)
		if err != nil {
			return nil, fmt.Errorf("%s and %s: %w", f.cert, f.key, err)
		}
		config.Certificates, config.GetClientCertificate = []tls.Certificate{pair}, nil
	}
	return config, nil
}
