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
	words := []string{"locker", subcommand, "-endpoints", show.Word(cmp.Or(string(c.endpoints), defaultEndpoints))}
	for _, file := range [][2]string{{"-cacert", c.cacert}, {"-cert", c.cert}, {"-key", c.key}} {
		if path, err := filepath.Abs(file[1]); file[1] != "" && err == nil {
			words = append(words, file[0], show.Word(path))
		}
	}
	if !c.insecure {
		words = append(words, "-insecure-transport=false")
	}
	if c.skipVerify {
		words = append(words, "-insecure-skip-tls-verify")
	}
	if user, _ := splitUser(c.user, c.password); user != "" {
		words = append(words, "-user", show.Word(user))
	}
	if strings.HasPrefix(name, "-") {
		words = append(words, "--")
	}
	return strings.Join(append(words, show.Word(name)), " ")
}

// credentials returns the user and password to authenticate with. A missing password, as in the
// output of [Settings.Command], comes from ETCDCTL_USER or else from the configuration file. A
// stored password is used only for the user it belongs to, and the file's only for the file's
// endpoints.
func (c *Settings) credentials() (user, password string) {
	if user, password = splitUser(c.user, c.password); user == "" || password != "" {
		return user, password
	}
	if name, password := splitUser(os.Getenv("ETCDCTL_USER"), ""); name == user && password != "" {
		return user, password
	}
	file, err := c.readConfig()
	var stored endpoints
	if err != nil || stored.Set(cmp.Or(file.variables["ETCDCTL_ENDPOINTS"], defaultEndpoints)) != nil || stored != cmp.Or(c.endpoints, defaultEndpoints) {
		return user, ""
	}
	if name, password := splitUser(file.variables["ETCDCTL_USER"], file.variables["ETCDCTL_PASSWORD"]); name == user {
		return user, password
	}
	return user, ""
}

// splitUser splits NAME:PASSWORD, unless the password is given separately.
func splitUser(user, password string) (string, string) {
	if password == "" {
		user, password, _ = strings.Cut(user, ":")
	}
	return user, password
}
