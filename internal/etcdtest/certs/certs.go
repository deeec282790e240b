// Package certs generates TLS certificates for tests.
package certs

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// validity is how long a certificate is valid.
const validity = time.Hour

// An Authority is a certificate authority (CA).
type Authority struct {
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

// NewAuthority returns a new self-signed CA.
func NewAuthority(t testing.TB) Authority {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)

	template := &x509.Certificate{
		SerialNumber:          big.NewInt(1),
		Subject:               pkix.Name{CommonName: "authority"},
		NotAfter:              time.Now().Add(validity),
		IsCA:                  true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	require.NoError(t, err)

	cert, err := x509.ParseCertificate(der)
	require.NoError(t, err)
	return Authority{cert: cert, key: key}
}

// Issue returns a certificate that is valid for both clients and servers. hosts defaults to
// 127.0.0.1.
func (a Authority) Issue(t testing.TB, name string, hosts ...string) tls.Certificate {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)

	template := &x509.Certificate{
		SerialNumber: big.NewInt(time.Now().UnixNano()),
		Subject:      pkix.Name{CommonName: name},
		NotAfter:     time.Now().Add(validity),
		KeyUsage:     x509.KeyUsageDigitalSignature,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}

	if len(hosts) == 0 {
		hosts = []string{"127.0.0.1"}
	}
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}

	der, err := x509.CreateCertificate(rand.Reader, template, a.cert, key.Public(), a.key)
	require.NoError(t, err)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

// Pool returns a pool that contains the CA's certificate.
func (a Authority) Pool() *x509.CertPool {
	pool := x509.NewCertPool()
	pool.AddCert(a.cert)
	return pool
}

// Files holds the paths of a certificate, its private key, and its CA's certificate.
type Files struct{ Cert, Key, CA string }

// IssueFiles is like [Authority.Issue], but writes the certificate to dir, replacing any that it
// wrote there before.
func (a Authority) IssueFiles(t testing.TB, dir, name string) Files {
	t.Helper()
	cert := a.Issue(t, name)
	key, err := x509.MarshalPKCS8PrivateKey(cert.PrivateKey)
	require.NoError(t, err)

	return Files{
		Cert: WritePEM(t, dir, "cert.pem", "CERTIFICATE", cert.Certificate[0]),
		Key:  WritePEM(t, dir, "key.pem", "PRIVATE KEY", key),
		CA:   WritePEM(t, dir, "ca.pem", "CERTIFICATE", a.cert.Raw),
	}
}

// WritePEM writes a PEM file and returns its path.
func WritePEM(t testing.TB, dir, name, kind string, der []byte) string {
	t.Helper()
	path := filepath.Join(dir, name)
	data := pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
	require.NoError(t, os.WriteFile(path, data, 0o600))
	return path
}

// ServerFlags returns the etcd flags that enable mutual TLS with this CA.
func (a Authority) ServerFlags(t testing.TB) []string {
	t.Helper()
	files := a.IssueFiles(t, t.TempDir(), "etcd")
	return []string{
		"--cert-file=" + files.Cert,
		"--key-file=" + files.Key,
		"--trusted-ca-file=" + files.CA,
		"--client-cert-auth",
	}
}
