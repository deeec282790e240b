package connect

import (
	"cmp"
	"os"
	"path/filepath"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

// Command returns a command line for a user to paste, such as "locker list -endpoints a:1 NAME". It
// includes the connection flags, because the shell that runs it may default to another cluster, but
// it never contains the password. subcommand may include flags.
func (c *Settings) Command(subcommand, name string) string {
	words := []string{"locker", subcommand, "-endpoints", show.Word(c.endpoints.orDefault())}
	words = appendFileFlag(words, "-cacert", c.cacert)
	words = appendFileFlag(words, "-cert", c.cert)
	words = appendFileFlag(words, "-key", c.key)
	if !c.insecureTransport {
		words = append(words, "-insecure-transport=false")
	}
	if c.skipVerify {
		words = append(words, "-insecure-skip-tls-verify")
	}
	if user, _ := splitUser(c.user, c.password); user != "" {
		words = append(words, "-user", show.Word(user))
	}

	if strings.HasPrefix(name, "-") {
		words = append(words, "--") // or the name would be parsed as a flag
	}
	words = append(words, show.Word(name))
	return strings.Join(words, " ")
}

// appendFileFlag appends a flag with a file's absolute path, which works in any directory. It omits
// the flag if file is empty, or if its absolute path cannot be determined.
func appendFileFlag(words []string, flagName, file string) []string {
	path, err := filepath.Abs(file)
	if file == "" || err != nil {
		return words
	}
	return append(words, flagName, show.Word(path))
}

// credentials returns the user and password to authenticate with.
func (c *Settings) credentials() (user, password string) {
	user, password = splitUser(c.user, c.password)
	if user == "" || password != "" {
		return user, password
	}

	// The password is missing, as in the output of Settings.Command. Look for one that is stored
	// for the same user.
	envUser, envPassword := splitUser(os.Getenv("ETCDCTL_USER"), "")
	if envUser == user && envPassword != "" {
		return user, envPassword
	}
	return user, c.passwordFromFile(user)
}

// passwordFromFile returns the configuration file's password for user at c's endpoints. It returns
// "" if there is none, or if the file is invalid.
func (c *Settings) passwordFromFile(user string) string {
	file, err := c.readConfig()
	if err != nil {
		return ""
	}

	var fileEndpoints endpoints
	err = fileEndpoints.Set(cmp.Or(file.variables["ETCDCTL_ENDPOINTS"], defaultEndpoints))
	if err != nil || string(fileEndpoints) != c.endpoints.orDefault() {
		return "" // the password must not be sent to another cluster
	}

	fileUser, password := splitUser(file.variables["ETCDCTL_USER"], file.variables["ETCDCTL_PASSWORD"])
	if fileUser != user {
		return ""
	}
	return password
}

// splitUser splits NAME:PASSWORD, unless the password is given separately.
func splitUser(user, password string) (string, string) {
	if password == "" {
		user, password, _ = strings.Cut(user, ":")
	}
	return user, password
}
