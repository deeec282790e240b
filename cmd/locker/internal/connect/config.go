package connect

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"runtime"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

// The file that names the cluster for all users of a host. Packages bring it.
const (
	configFile     = "/etc/locker.conf"
	configVariable = "LOCKER_CONFIG" // names another file
)

// A config has the variables in a file.
type config struct {
	path      string
	variables map[string]string
}

// readConfig reads the file. If there is none, it returns no variables.
func readConfig() (c config, err error) {
	c.path = cmp.Or(os.Getenv(configVariable), configFile)
	file, err := os.Open(c.path)
	if errors.Is(err, fs.ErrNotExist) && c.path == configFile {
		return c, nil
	}
	if err != nil {
		return c, exit.Usagef("%v; name the members with --endpoints or ETCDCTL_ENDPOINTS, and locker does not read this file", err)
	}
	defer file.Close()
	text, err := io.ReadAll(file)
	if err != nil {
		return c, exit.Usagef("%v", err)
	}
	if c.variables, err = parseConfig(string(text)); err != nil {
		return c, exit.Usagef("%s: %v", c.path, err)
	}
	hasPassword := c.variables["ETCDCTL_PASSWORD"] != "" || strings.Contains(c.variables["ETCDCTL_USER"], ":")
	if info, err := file.Stat(); err == nil && hasPassword && info.Mode()&0o004 != 0 && runtime.GOOS != "windows" {
		return c, exit.Usagef("%s has a password, and all users of this host can read it; to prevent that: chmod o= %[1]s", c.path)
	}
	return c, nil
}

// parseConfig reads lines like NAME=VALUE. It accepts only what means the same to a shell and to
// systemd, for which the file may be an EnvironmentFile.
func parseConfig(text string) (map[string]string, error) {
	variables, number := map[string]string{}, 0
	for line := range strings.Lines(text) {
		number++
		line = strings.TrimSpace(line)
		if line == "" || line[0] == '#' {
			continue
		}
		name, value, found := strings.Cut(line, "=")
		if !found || !isVariable(name) {
			return nil, fmt.Errorf("line %d is not like NAME=VALUE", number)
		}
		value, ok := unquote(value)
		if !ok { // the line may have a password
			return nil, fmt.Errorf("line %d: write the value of %s in single quotes; if it has one, in double quotes, and \\ before each of \"\\$`", number, name)
		}
		variables[name] = value
	}
	return variables, nil
}

func isVariable(name string) bool {
	return name != "" && !strings.ContainsFunc(name, func(r rune) bool {
		return r != '_' && (r < '0' || r > '9') && (r < 'A' || r > 'Z') && (r < 'a' || r > 'z')
	}) && name[0] > '9'
}

// unquote returns the text of a value. ok is false if the value needs other quotes.
func unquote(value string) (text string, ok bool) {
	if value == "" || show.IsWord(value) {
		return value, true
	}
	quote, last := value[0], len(value)-1
	if last == 0 || value[last] != quote || quote != '\'' && quote != '"' {
		return "", false
	}
	value = value[1:last]
	if quote == '\'' {
		return value, !strings.Contains(value, "'")
	}
	const special = "\"\\$`" // a backslash before any other character is an ordinary one
	var b strings.Builder
	for i := 0; i < len(value); i++ {
		if value[i] == '\\' && i+1 < len(value) && strings.IndexByte(special, value[i+1]) >= 0 {
			i++
		} else if value[i] != '\\' && strings.IndexByte(special, value[i]) >= 0 || i+1 == len(value) && value[i] == '\\' {
			return "", false
		}
		b.WriteByte(value[i])
	}
	return b.String(), true
}
