package locker

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcd"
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
	if err := etcd.UseCertificates(config, authorities, cert, key); err != nil {
		return fmt.Errorf("locker: read certificates: %w", err)
	}
	return nil
}

// UsePassword configures an etcd client to authenticate as user, with a password that can be
// rotated while the client runs. The password callback returns the current password, for example
// from a file or a secret store:
//
//	err := locker.UsePassword(&config, "orders", func(context.Context) (string, error) {
//		text, err := os.ReadFile("/run/secrets/etcd")
//		return strings.TrimSpace(string(text)), err
//	})
//
// UsePassword calls the callback once immediately and returns its error, if any. The client calls
// it again only when etcd rejects the last password, so an outage of the secret store is harmless
// until then. The callback must be safe for concurrent use. Its context times out after
// config.DialTimeout, or after 5 s if that is zero.
//
// To rotate the password, update it first where the callback reads it, then in etcd. If you change
// it in etcd first, requests fail until the callback returns the new password, although
// long-running calls such as [Client.Lead] keep retrying. Don't assign to the Password field of a
// running etcd client, which is a data race.
func UsePassword(config *clientv3.Config, user string, password func(ctx context.Context) (string, error)) error {
	if password == nil {
		return errNoFunction
	}
	return UseLogin(config, func(ctx context.Context) (string, string, error) {
		text, err := password(ctx)
		return user, text, err
	})
}

// UseLogin is like [UsePassword] for credentials whose user name changes along with the password,
// such as Vault's dynamic credentials. The login callback returns the current user name and
// password. etcd must accept the new credentials before it starts rejecting the old ones, and every
// user needs permission for all of the client's locks.
func UseLogin(config *clientv3.Config, login func(ctx context.Context) (user, password string, err error)) error {
	if login == nil {
		return errNoFunction
	}
	if err := etcd.UseLogin(config, login, cmp.Or(config.DialTimeout, seconds(0))); err != nil {
		return fmt.Errorf("locker: %w", err)
	}
	return nil
}
