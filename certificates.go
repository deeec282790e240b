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

// UseCertificates adds TLS to the configuration of an etcd client, with certificates from PEM
// files. authorities is the file with the authorities that sign etcd's certificates. If it is "",
// the client trusts the authorities of the system. cert and key are the files with the client's own
// certificate and its key. Both are "" if etcd requires no certificate from the client. If all
// three are "", UseCertificates does nothing.
//
// If config has no Username, an etcd with --client-cert-auth takes the user from the common name of
// the client's certificate.
//
// The client reads the files again for each connection, so they can be replaced while it runs. If a
// file is missing or has no certificate, UseCertificates returns an error. If that happens later,
// no new connection opens until the file is complete again. Errors then name the file.
//
// Set config.Endpoints before the call. If the first endpoint begins with http://, the client uses
// no TLS at all. If you need further settings, such as the ServerName in etcd's certificates, set
// config.TLS before the call, too.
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

// certificates are credentials that read their files for each handshake. A tls.Config with
// callbacks is not enough, because they do not get the address of a server. Without it they cannot
// verify a certificate for an IP address.
type certificates struct {
	credentials.TransportCredentials // has the other methods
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
