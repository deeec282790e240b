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
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// UseCertificates configures TLS from the PEM files at the given paths. If ca is empty, the system
// roots are used. If cert is empty, mutual TLS is disabled.
//
// config must have an endpoint. If the first one starts with http://, the files are checked but not
// used.
func UseCertificates(config *clientv3.Config, ca, cert, key string) error {
	files := tlsFiles{base: cmp.Or(config.TLS, &tls.Config{}).Clone()}
	for i, path := range []string{ca, cert, key} {
		var err error
		if files.pem[i], err = openPEM(path, files.pem[:i]...); err != nil {
			return err
		}
	}
	initial, err := files.parse()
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
	credentials.TransportCredentials             // provides the remaining methods
	pem                              [3]pemFile  // the CA bundle, the certificate and the key
	base                             *tls.Config // all other TLS settings
}

func (f tlsFiles) ClientHandshake(ctx context.Context, server string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	for i := range f.pem { // f is a copy, so concurrent handshakes don't interfere
		var err error
		if f.pem[i], err = f.pem[i].reread(); err != nil {
			return nil, nil, err
		}
	}
	config, err := f.parse()
	if err != nil {
		return nil, nil, err
	}
	return credentials.NewTLS(config).ClientHandshake(ctx, cmp.Or(config.ServerName, server), conn)
}

func (f tlsFiles) Clone() credentials.TransportCredentials { return f }

func (f tlsFiles) parse() (*tls.Config, error) {
	config, ca, cert, key := f.base.Clone(), f.pem[0], f.pem[1], f.pem[2]
	if ca.path != "" {
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(ca.bytes()) {
			return nil, explain(fmt.Errorf("no certificates found in %s", ca.path), ca)
		}
	}
	if cert.path != "" {
		pair, err := tls.X509KeyPair(cert.bytes(), key.bytes())
		if err != nil {
			return nil, explain(fmt.Errorf("%s and %s: %w", cert.path, key.path, err), cert, key)
		}
		config.Certificates, config.GetClientCertificate = []tls.Certificate{pair}, nil
	}
	return config, nil
}
