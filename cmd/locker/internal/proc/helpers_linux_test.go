package proc

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Each helper is recognized, but not the same program when it may be doing someone's work.
func TestHelpers(t *testing.T) {
	const gradleDaemon = "org.gradle.launcher.daemon.bootstrap.GradleDaemon"
	recognized := map[string]bool{}

	for _, c := range []struct {
		name, args string // each argument ends in |
		isHelper   bool
	}{
		{"adb", "adb|-L|tcp:5037|fork-server|server|--reply-fd|7|", true},
		{"adb", "adb|push|image|/sdcard|", false},
		{"catatonit", "catatonit|-P|", true},
		{"catatonit", "catatonit|--|rsync|a|b|-P|", false},
		{"dbus-daemon", "/usr/bin/dbus-daemon|--syslog|--fork|--session|", true},
		{"dbus-daemon", "/usr/bin/dbus-daemon|--system|", false},
		{"dirmngr", "dirmngr|--daemon|--homedir|/root/.gnupg|", true},
		{"epmd", "/usr/lib/erlang/erts-13.1.5/bin/epmd|-daemon|", true},
		{"git", "git|gc|--auto|-q|", true},
		{"git", "git|maintenance|run|--auto|--quiet|--detach|", true},
		{"git", "git|gc|", false},
		{"git", "git|publish|--auto|", false},
		{"gpg-agent", "gpg-agent|--homedir|/root/.gnupg|--use-standard-socket|--daemon|", true},
		{"hg", "/usr/bin/python3|/usr/bin/hg|serve|--no-profile|--cmdserver|chgunix|", true},
		{"hg", "/usr/bin/python3|/usr/bin/hg|serve|-d|", false},
		{"java", "java|-cp|gradle-launcher-4.4.1.jar|" + gradleDaemon + "|4.4.1|", true},
		{"java", "java|-cp|gradle-launcher-4.4.1.jar|org.gradle.launcher.GradleMain|publish|", false},
		{"java", "bazel(shop)|-XX:+HeapDumpOnOutOfMemoryError|", false},
		{"keyboxd", "keyboxd|--daemon|", true},
		{"podman pause", "podman|", true},
		{"podman", "podman|push|image|", false},
		{"ssh", "ssh: /run/socket [mux]||||", true}, // a new title is padded
		{"ssh", "ssh|-fN|host|", false},
		{"ssh-agent", "ssh-agent|-s|", true},
		{"sccache", "/usr/bin/sccache|", false},
		{"sh", "gpg-agent|", false},
		{"", "", false}, // /proc hides the process
	} {
		cmdline := strings.ReplaceAll(c.args, "|", "\x00")
		require.Equal(t, c.isHelper, matchesHelper(c.name, cmdline), "%s: %s", c.name, c.args)
		if c.isHelper {
			recognized[c.name] = true
		}
	}
	require.Equal(t, slices.Sorted(maps.Keys(helpers)), slices.Sorted(maps.Keys(recognized)),
		"every helper needs a case")
}

// The arguments of a process that is starting or exiting are empty.
func TestHelpers_NoArguments(t *testing.T) {
	for _, name := range []string{"adb", "catatonit", "dbus-daemon", "git", "hg", "java", "ssh"} {
		require.False(t, matchesHelper(name, ""), name)
	}
}
