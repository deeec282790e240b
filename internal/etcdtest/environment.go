package etcdtest

import (
	"os"
	"strings"
)

// clusterVariable passes a cluster from the test that started it to a child test binary, which may
// then do anything to it. LOCKER_ENDPOINTS can't serve, because developers set it to clusters that
// hold other data.
const clusterVariable = "LOCKER_TEST_CLUSTER"

// Inherited returns the endpoints of the cluster that a parent test started for this process, if
// any.
func Inherited() []string { return EndpointsIn(clusterVariable) }

// EndpointsIn returns the comma-separated endpoints in an environment variable.
func EndpointsIn(variable string) []string {
	return strings.FieldsFunc(os.Getenv(variable), func(r rune) bool { return r == ',' || r == ' ' })
}

// Variables returns the environment entries that make test binaries, the examples, the CLI and
// etcdctl use a cluster. It must be a cluster that the tests started.
func Variables(endpoints []string) []string {
	list := strings.Join(endpoints, ",")
	return []string{
		clusterVariable + "=" + list,
		"LOCKER_ENDPOINTS=" + list,
		"ETCDCTL_ENDPOINTS=" + list,
	}
}

// Confine replaces the developer's cluster and credentials in this process's environment with the
// [Variables] for endpoints, so that no example or child process inherits them. Given endpoints,
// the CLI also ignores /etc/locker.conf and its default address.
func Confine(endpoints []string) {
	for _, entry := range os.Environ() {
		if name, _, _ := strings.Cut(entry, "="); strings.HasPrefix(name, "ETCDCTL_") {
			os.Unsetenv(name)
		}
	}

	for _, entry := range Variables(endpoints) {
		name, value, _ := strings.Cut(entry, "=")
		os.Setenv(name, value)
	}
}
