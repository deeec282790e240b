package locker

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// UseCertificates configures TLS for an etcd client from PEM files. authorities is the path of the
// CA bundle used to verify etcd's certificates; if it is "", the system roots are used. cert and
// key are the paths of the client certificate and private key for mutual TLS (mTLS); leave both
// empty if etcd does not require a client certificate. If all three are empty, UseCertificates does
// nothing.
//
// Set config.Endpoints before calling UseCertificates. If the first endpoint starts with http://,
// the client does not use TLS at all. For other TLS settings, such as ServerName, also set
// config.TLS beforehand.
//
// The files are reloaded for every new connection, so you can rotate certificates without a
// restart. UseCertificates returns an error if a file is missing or contains no certificate. If a
// file becomes invalid later, new connections fail, with an error that names the file, until it is
// fixed.
//
// If config.Username is empty and etcd runs with --client-cert-auth, etcd uses the client
// certificate's Common Name as the user name.
func UseCertificates(config *clientv3.Config, authorities, cert, key string) error {
	switch {
	case authorities == "" && cert == "" && key == "":
		return nil
	case (cert == "") != (key == ""):
		return errors.New("locker: client certificate and key must be set together")
	case len(config.Endpoints) == 0:
		return errors.New("locker: UseCertificates requires a config with endpoints")
	}
	files := certificates{authorities: authorities, cert: cert, key: key, settings: cmp.Or(config.TLS, &tls.Config{}).Clone()}
	first, err := files.read()
	if err != nil {
		return fmt.Errorf("locker: read certificates: %w", err)
	}
	if scheme, _, _ := strings.Cut(config.Endpoints[0], "://"); strings.EqualFold(scheme, "http") {
		return nil
	}
	files.TransportCredentials = credentials.NewTLS(first)
	config.DialOptions = append(slices.Clip(config.DialOptions), grpc.WithTransportCredentials(files))
	return nil
}

// certificates are gRPC transport credentials that reload their files on every handshake. The
// callbacks in tls.Config aren't enough: they don't receive the server's address, so they can't
// verify a certificate issued for an IP address.
type certificates struct {
	credentials.TransportCredentials // provides the remaining methods
	authorities, cert, key           string
	settings                         *tls.Config
}

func (c certificates) ClientHandshake(ctx context.Context, server string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	config, err := c.read()
	if err != nil {
		return nil, nil, err
	}
	return credentials.NewTLS(config).ClientHandshake(ctx, cmp.Or(config.ServerName, server), conn)
}

func (c certificates) Clone() credentials.TransportCredentials { return c }

func (c certificates) read() (*tls.Config, error) {
	config := c.settings.Clone()
	if c.authorities != "" {
		text, err := os.ReadFile(c.authorities)
		if err != nil {
			return nil, err
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(text) {
			return nil, fmt.Errorf("no certificates found in %s", c.authorities)
		}
	}
	if c.cert != "" {
		pair, err := tls.LoadX509KeyPair(c.cert, c.key)
		if err != nil {
			return nil, fmt.Errorf("%s and %s: %w", c.cert, c.key, err)
		}
		config.Certificates, config.GetClientCertificate = []tls.Certificate{pair}, nil
	}
	return config, nil
}
