package connect

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"runtime"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/internal/userfile"
)

// The configuration file selects the cluster for all users of a host. The OS packages install it.
const (
	configFile     = "/etc/locker.conf"
	configVariable = "LOCKER_CONFIG" // overrides configFile
	maxConfig      = 1               // the file's size limit, in MiB
)

// A config holds the variables that a configuration file sets.
type config struct {
	path      string
	variables map[string]string
}

// readConfig reads the configuration file. It is not an error for the default file to be missing.
func readConfig() (c config, err error) {
	c.path = cmp.Or(os.Getenv(configVariable), configFile)
	text, mode, err := userfile.Read(c.path, maxConfig)
	if errors.Is(err, fs.ErrNotExist) && c.path == configFile {
		return c, nil
	}
	if err != nil {
		return c, exit.Usagef("%v; to skip this file, set --endpoints or ETCDCTL_ENDPOINTS", err)
	}

	assignments, err := parseConfig(text)
	if err != nil {
		return c, exit.Usagef("%s: %v", c.path, err)
	}
	c.variables = map[string]string{}
	for _, a := range assignments {
		c.variables[a.name] = a.value
	}

	// A misspelled ETCDCTL_ENDPOINTS would silently select the default endpoint.
	if c.variables["ETCDCTL_ENDPOINTS"] == "" {
		if err := checkKeys(assignments); err != nil {
			return c, exit.Usagef("%s: %v", c.path, err)
		}
	}

	hasPassword := c.variables["ETCDCTL_PASSWORD"] != "" || strings.Contains(c.variables["ETCDCTL_USER"], ":")
	worldReadable := mode&0o004 != 0 && runtime.GOOS != "windows" // Windows has no such mode bit
	if hasPassword && worldReadable {
		return c, exit.Usagef("%s contains a password but is world-readable; "+
			"to fix this, run: chmod o= %[1]s", c.path)
	}
	return c, nil
}
