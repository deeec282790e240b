package connect

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"strings"
)

const defaultEndpoints = "127.0.0.1:2379"

// endpoints is a flag that holds a comma-separated list of member addresses.
type endpoints string

func (e *endpoints) String() string { return string(*e) }

// orDefault returns the list, or the default endpoint if none was set.
func (e *endpoints) orDefault() string { return cmp.Or(string(*e), defaultEndpoints) }

// Set implements [flag.Value]. It validates and normalizes each endpoint.
func (e *endpoints) Set(text string) error {
	// Like etcdctl, ignore a trailing comma.
	list := strings.TrimSuffix(strings.TrimSpace(text), ",")

	var parsed []string
	for item := range strings.SplitSeq(list, ",") {
		endpoint, err := parseEndpoint(strings.TrimSpace(item))
		if err != nil {
			if strings.Contains(text, "@") { // as in USER:PASSWORD@HOST, which err may quote
				return errCredentials
			}
			return err
		}
		parsed = append(parsed, endpoint)
	}

	*e = endpoints(strings.Join(parsed, ","))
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
	isSocket := scheme == "unix" || scheme == "unixs" ||
		strings.HasPrefix(endpoint, "unix:") || strings.HasPrefix(endpoint, "unixs:")
	switch {
	case isSocket:
		return endpoint, nil // has no port to validate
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
