// Package connect reads the connection settings from flags, the environment and the configuration
// file, and connects to etcd.
package connect

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
)

// Settings holds the settings for connecting to etcd. Its flags and environment variables are the
// same as etcdctl's.
type Settings struct {
	endpoints                         endpoints
	cacert, cert, key, user, password string
	insecure, skipVerify              bool
	DialTimeout, Timeout              cli.Duration

	// ReportMembers prints a line whenever the client begins or ceases to avoid an etcd member.
	ReportMembers bool

	given map[string]bool // flags set by the command line, a variable or the file
	file  string          // path of the configuration file, if it set the endpoints

	// A file may be a pipe, so each is read only once, however often the command connects.
	readConfig func() (config, error)
	client     *clientv3.Config // nil until the first call to Connect
}

const defaultEndpoints = "127.0.0.1:2379"

// endpoints is a flag that holds a comma-separated list of member addresses.
type endpoints string

func (e *endpoints) String() string { return string(*e) }

func (e *endpoints) Set(text string) error {
	// Like etcdctl, ignore a trailing comma.
	all := strings.Split(strings.TrimSuffix(strings.TrimSpace(text), ","), ",")
	for i := range all {
		var err error
		if all[i], err = parseEndpoint(strings.TrimSpace(all[i])); err != nil {
			if strings.Contains(text, "@") { // err may quote a password
				return errCredentials
			}
			return err
		}
	}
	*e = endpoints(strings.Join(all, ","))
	return nil
}

var errCredentials = errors.New("an endpoint must not contain credentials; use --user or ETCDCTL_USER")

// Redact returns a flag parsing error without the rejected value if that is an endpoint with
// credentials. It compares the text, because package flag doesn't wrap errors.
func Redact(err error) error {
	if strings.HasSuffix(err.Error(), errCredentials.Error()) {
		return fmt.Errorf("-endpoints: %w", errCredentials)
	}
	return err
}

// parseEndpoint validates an endpoint and returns it in a form that the etcd client can dial.
func parseEndpoint(endpoint string) (string, error) {
	scheme, address, hasScheme := strings.Cut(endpoint, "://")
	switch {
	case scheme == "unix", scheme == "unixs", strings.HasPrefix(endpoint, "unix:"), strings.HasPrefix(endpoint, "unixs:"):
		return endpoint, nil
	case !hasScheme:
		address = endpoint
	case scheme != "http" && scheme != "https":
		return "", fmt.Errorf("%q has an unknown scheme", endpoint)
	}

	address, _, _ = strings.Cut(address, "/")
	_, port, err := net.SplitHostPort(address)
	if err == nil {
		_, err = net.LookupPort("tcp", port) // SplitHostPort accepts any text as a port
	}
	if err != nil || port == "" {
		return "", fmt.Errorf("%q is not HOST:PORT, http://HOST:PORT or https://HOST:PORT", endpoint)
	}

	// Drop the path. The client ignores the path of a URL, but without a scheme it would treat the
	// path as part of the port.
	if !hasScheme {
		return address, nil
	}
	return endpoint, nil
}

// Flags returns flags that set c. Their defaults are c's current values.
func (c *Settings) Flags() *flag.FlagSet {
	if c.given == nil {
		*c = Settings{insecure: true, DialTimeout: cli.Duration(2 * time.Second), Timeout: cli.Duration(5 * time.Second), given: map[string]bool{}}
		c.readConfig = sync.OnceValues(readConfig)
	}
	f := cli.NewFlagSet()
	f.Var(&c.endpoints, "endpoints", "comma-separated `addresses` of etcd members (default "+defaultEndpoints+")")
	f.StringVar(&c.cacert, "cacert", c.cacert, "CA bundle `file` for verifying server certificates")
	f.StringVar(&c.cert, "cert", c.cert, "client certificate `file` for mutual TLS")
	f.StringVar(&c.key, "key", c.key, "private key `file` for the client certificate")
	f.StringVar(&c.user, "user", c.user, "etcd user to authenticate as: `name[:password]`")
	f.StringVar(&c.password, "password", c.password, "`password` for -user; if set, the user name may contain a colon")
	f.BoolVar(&c.insecure, "insecure-transport", c.insecure, "disable TLS unless -cacert, -cert or an https endpoint is given (default true)")
	f.BoolVar(&c.skipVerify, "insecure-skip-tls-verify", c.skipVerify, "skip verification of server certificates")
	f.Var(&c.DialTimeout, "dial-timeout", "`time` to log in, if more is needed")
	f.Var(&c.Timeout, "command-timeout", "maximum `time` for each etcd request; 0 uses the default")
	f.VisitAll(func(f *flag.Flag) { cli.OnSet(f, func(string) { c.given[f.Name] = true }) })
	return f
}

// Complete fills in the flags that the command line omits from etcdctl's environment variables. If
// the endpoints are still unset, it also reads the configuration file. The file is ignored when the
// endpoints come from elsewhere, because it may describe another cluster, and its password must not
// be sent to this one.
func (c *Settings) Complete() error {
	if err := c.setFrom(os.Getenv, ""); err != nil || c.given["endpoints"] {
		return err
	}
	file, err := c.readConfig()
	if err != nil {
		return err
	}
	variables := maps.Clone(file.variables)
	if c.given["user"] { // the file's password belongs to another user
		delete(variables, "ETCDCTL_PASSWORD")
	}
	switch err := c.setFrom(func(name string) string { return variables[name] }, file.path+": "); {
	case err != nil:
		return err
	case c.given["endpoints"]:
		c.file = file.path
	case os.Getenv("ETCDCTL_DISCOVERY_SRV") != "": // the default endpoint may be another cluster
		return exit.Usagef("ETCDCTL_DISCOVERY_SRV is not supported; list the etcd members in --endpoints or ETCDCTL_ENDPOINTS")
	}
	return nil
}

func (c *Settings) setFrom(variable func(name string) string, source string) (err error) {
	c.Flags().VisitAll(func(f *flag.Flag) {
		name := variableOf(f)
		if value := variable(name); value != "" && !c.given[f.Name] && err == nil {
			if e := f.Value.Set(value); errors.Is(e, errCredentials) {
				err = exit.Usagef("%s%s: %v", source, name, e)
			} else if e != nil {
				err = exit.Usagef("%s%s=%q: %v", source, name, value, e)
			}
		}
	})
	return err
}

// variableOf returns the name of the environment variable for a connection flag.
func variableOf(f *flag.Flag) string {
	return "ETCDCTL_" + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
}
