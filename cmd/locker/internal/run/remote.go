package run

import (
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
)

// remotePrograms maps programs that run a command on another host or in a container to a pattern
// for the arguments that precede their own --. Flags need no pattern, since they are never accepted
// as lock names.
var remotePrograms = map[string]*regexp.Regexp{
	"ssh": anyHost, "autossh": anyHost, "mosh": anyHost, "rsh": anyHost,

	"kubectl": subcommand, "oc": subcommand, "crictl": subcommand, "k3s": subcommand, "nomad": subcommand,
	"docker": subcommand, "docker-compose": subcommand, "podman": subcommand, "nerdctl": subcommand,
	"lxc": subcommand, "incus": subcommand, "machinectl": subcommand, "pct": subcommand, "qm": subcommand,
	"multipass": subcommand, "limactl": subcommand,

	"vagrant": sshSubcommand, "minikube": sshSubcommand,
}

var (
	anyHost       = regexp.MustCompile(`.`)
	subcommand    = regexp.MustCompile(`^((compose|container|alloc|guest) )?(exec|run|debug|rsh|shell) .`)
	sshSubcommand = regexp.MustCompile(`^ssh( |$)`)
)

// remoteProgram returns the lock name that is really the start of a remote command, or "" if there
// is none. In `locker run NAME ssh HOST -- rm FILE`, the first -- is missing, and rm would run
// locally. Only unmistakable cases count, because "docker registry" is a fine pair of locks.
func remoteProgram(names []string) string {
	for i, name := range names {
		pattern := remotePrograms[path.Base(name)]
		args := names[i+1:]
		if pattern == nil || len(args) == 0 {
			continue
		}

		// A program's path is unmistakable by itself, but a bare name needs the right arguments.
		if strings.Contains(name, "/") {
			if isProgramPath(name) {
				return name
			}
		} else if pattern.MatchString(strings.Join(args, " ")) {
			return name
		}
	}
	return ""
}

// isProgramPath distinguishes a path such as /usr/bin/ssh from a lock name such as /services/ssh.
func isProgramPath(name string) bool {
	dir := path.Base(path.Dir(name))
	if slices.Contains([]string{"bin", "sbin", ".", ".."}, dir) { // as in /bin/ssh or ./ssh
		return true
	}

	// In any other directory, the program must exist, and the name must be written like a path.
	if _, err := exec.LookPath(name); err != nil {
		return false
	}
	return path.IsAbs(name) || strings.HasPrefix(name, "./") || strings.HasPrefix(name, "../")
}
