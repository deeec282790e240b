// Package connect reads the connection settings from flags, the environment and the configuration
// file, and connects to etcd.
package connect

import (
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
)

// Settings has the settings for the connection to etcd. Their flags and variables are those of
// etcdctl.
type Settings struct {
	endpoints                         endpoints
	cacert, cert, key, user, password string
	insecure, skipVerify              bool
	DialTimeout, Timeout              cli.Duration

	given map[string]bool // the flags that have a value from the command line, a variable or the file
	file  string          // names the endpoints; "" if a flag or a variable does, or none
}

const defaultEndpoints = "127.0.0.1:2379"

// endpoints is a flag with the addresses of members, separated by commas.
type endpoints string

func (e *endpoints) String() string { return string(*e) }

func (e *endpoints) Set(text string) error {
	all := strings.Split(strings.TrimSuffix(strings.TrimSpace(text), ","), ",") // etcdctl ignores a comma at the end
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
		_, err = net.LookupPort("tcp", port)
	}
	if err != nil || port == "" {
		return "", fmt.Errorf("%q is not HOST:PORT, http://HOST:PORT or https://HOST:PORT", endpoint)
	}
	if !hasScheme { // the client ignores the path of a URL, but would take this one for part of the port
		return address, nil
	}
	return endpoint, nil
}

// Flags returns flags that set c. Their defaults are its present values.
func (c *Settings) Flags() *flag.FlagSet {
	if c.given == nil {
		*c = Settings{insecure: true, DialTimeout: cli.Duration(2 * time.Second), Timeout: cli.Duration(5 * time.Second), given: map[string]bool{}}
	}
	f := cli.NewFlagSet()
	f.Var(&c.endpoints, "endpoints", "comma-separated `addresses` of etcd members (default "+defaultEndpoints+")")
	f.StringVar(&c.cacert, "cacert", c.cacert, "CA bundle `file` for verifying server certificates")
	f.StringVar(&c.cert, "cert", c.cert, "client certificate `file` for mutual TLS")
	f.StringVar(&c.key, "key", c.key, "private key `file` for the client certificate")
	f.StringVar(&c.user, "user", c.user, "etcd user to authenticate as, in the form `name[:password]`")
	f.StringVar(&c.password, "password", c.password, "`password` for -user; if set, the user name may contain a colon")
	f.BoolVar(&c.insecure, "insecure-transport", c.insecure, "disable TLS unless -cacert, -cert or an https endpoint is given (default true)")
	f.BoolVar(&c.skipVerify, "insecure-skip-tls-verify", c.skipVerify, "skip verification of server certificates")
	f.Var(&c.DialTimeout, "dial-timeout", "maximum `time` to connect to an etcd member")
	f.Var(&c.Timeout, "command-timeout", "maximum `time` for each etcd request; 0 uses the default")
	f.VisitAll(func(f *flag.Flag) { cli.OnSet(f, func(string) { c.given[f.Name] = true }) })
	return f
}

// Complete sets the flags that the command line leaves out, from the variables of etcdctl. If no
// endpoints were given, it also sets them from the file. Otherwise the file does not count: it may
// belong to another cluster, which must not get the password.
func (c *Settings) Complete() error {
	if err := c.setFrom(os.Getenv, ""); err != nil || c.given["endpoints"] {
		return err
	}
	file, err := readConfig()
	if err != nil {
		return err
	}
	if c.given["user"] { // the password in the file is another user's
		delete(file.variables, "ETCDCTL_PASSWORD")
	}
	if err = c.setFrom(func(name string) string { return file.variables[name] }, file.path+": "); c.given["endpoints"] {
		c.file = file.path
	}
	return err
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
