// Package connect reads the connection settings from flags, the environment and the configuration
// file, and connects to etcd.
//
// Those sources take precedence in that order. The flags and variables are etcdctl's, and the file
// sets the same variables in NAME=VALUE lines. A flag counts as given once any source has set it.
package connect

import (
	"errors"
	"flag"
	"maps"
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
	insecureTransport, skipVerify     bool
	DialTimeout, Timeout              cli.Duration

	// ReportMembers prints a line whenever the client begins or ceases to avoid an etcd member.
	ReportMembers bool

	given         map[string]bool // flags set by the command line, a variable or the file
	endpointsFile string          // path of the configuration file, if it set the endpoints

	// A file may be a pipe, so each is read only once, however often the command connects.
	readConfig   func() (config, error)
	sharedConfig *clientv3.Config // nil until the first call to Connect
}

// The defaults of -dial-timeout and -command-timeout, which are the same as etcdctl's. A request
// that is sent as the etcd leader fails has to wait for an election, so it succeeds only if the
// command timeout is well above etcd's election timeout, which is 1 s by default.
const (
	defaultDialTimeout    = 2 * time.Second
	defaultCommandTimeout = 5 * time.Second
)

// Flags returns flags that set c. Their defaults are c's current values.
func (c *Settings) Flags() *flag.FlagSet {
	// The first call initializes c. Later ones keep what has been set, because connection flags may
	// come both before and after the subcommand.
	if c.given == nil {
		*c = Settings{
			insecureTransport: true,
			DialTimeout:       cli.Duration(defaultDialTimeout),
			Timeout:           cli.Duration(defaultCommandTimeout),
			given:             map[string]bool{},
			readConfig:        sync.OnceValues(readConfig),
		}
	}

	flags := cli.NewFlagSet()
	flags.Var(&c.endpoints, "endpoints",
		"comma-separated `addresses` of etcd members (default "+defaultEndpoints+")")
	flags.StringVar(&c.cacert, "cacert", c.cacert, "CA bundle `file` for verifying server certificates")
	flags.StringVar(&c.cert, "cert", c.cert, "client certificate `file` for mutual TLS")
	flags.StringVar(&c.key, "key", c.key, "private key `file` for the client certificate")
	flags.StringVar(&c.user, "user", c.user, "etcd user to authenticate as: `name[:password]`")
	flags.StringVar(&c.password, "password", c.password,
		"`password` for -user; if set, the user name may contain a colon")
	flags.BoolVar(&c.insecureTransport, "insecure-transport", c.insecureTransport,
		"disable TLS unless -cacert, -cert or any https:// endpoint turns it on for all (default true)")
	flags.BoolVar(&c.skipVerify, "insecure-skip-tls-verify", c.skipVerify,
		"skip verification of server certificates")
	flags.Var(&c.DialTimeout, "dial-timeout", "`time` to log in, if more is needed")
	flags.Var(&c.Timeout, "command-timeout", "maximum `time` for each etcd request; 0 uses the default")

	// Record which flags are set, so that Settings.Complete doesn't override them with values from
	// the environment or the file.
	flags.VisitAll(func(f *flag.Flag) {
		cli.OnSet(f, func(string) { c.given[f.Name] = true })
	})
	return flags
}

// Complete fills in the flags that the command line omits from etcdctl's environment variables. If
// the endpoints are still unset, it also reads the configuration file.
func (c *Settings) Complete() error {
	if err := c.setFrom(os.Getenv, ""); err != nil {
		return err
	}
	if c.given["endpoints"] {
		// The file may describe another cluster, and its password must not be sent to this one.
		return nil
	}

	file, err := c.readConfig()
	if err != nil {
		return err
	}
	variables := maps.Clone(file.variables) // readConfig returns the same map every time
	if c.given["user"] {
		delete(variables, "ETCDCTL_PASSWORD") // the file's password belongs to another user
	}
	lookup := func(name string) string { return variables[name] }
	if err := c.setFrom(lookup, file.path+": "); err != nil {
		return err
	}
	if c.given["endpoints"] {
		c.endpointsFile = file.path // for error messages
		return nil
	}

	// That leaves the default endpoint, which may not be the cluster that discovery would find.
	if os.Getenv("ETCDCTL_DISCOVERY_SRV") != "" {
		return exit.Usagef("ETCDCTL_DISCOVERY_SRV is not supported; " +
			"list the etcd members in --endpoints or ETCDCTL_ENDPOINTS")
	}
	return nil
}

// setFrom sets each flag that is still unset to the value that lookup returns for its variable. It
// stops at the first invalid value, and returns an error that begins with errPrefix.
func (c *Settings) setFrom(lookup func(name string) string, errPrefix string) error {
	var flags []*flag.Flag
	c.Flags().VisitAll(func(f *flag.Flag) { flags = append(flags, f) })

	for _, f := range flags {
		name := variableOf(f)
		value := lookup(name)
		if value == "" || c.given[f.Name] {
			continue
		}

		err := f.Value.Set(value)
		if errors.Is(err, errCredentials) { // the value may contain a password, so don't quote it
			return exit.Usagef("%s%s: %v", errPrefix, name, err)
		}
		if err != nil {
			return exit.Usagef("%s%s=%q: %v", errPrefix, name, value, err)
		}
	}
	return nil
}

// variableOf returns the name of the environment variable for a connection flag.
func variableOf(f *flag.Flag) string {
	return "ETCDCTL_" + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
}
