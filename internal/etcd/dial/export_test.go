package dial

import (
	clientv3 "go.etcd.io/etcd/client/v3"
)

func ConfigOf[Client any](etcd *Client) *clientv3.Config { return configOf(etcd) }

// FromOpaqueClient is [FromClient] for a version of clientv3 that hides its configuration.
func FromOpaqueClient(etcd *clientv3.Client) *Source {
	return fromClient(etcd, nil /* config */, nil /* transport */)
}

func ReadsTransport[Conn any](cc *Conn) bool {
	_, ok := transportOf(cc)
	return ok
}

// HasLogin reports whether an auth token is kept for the Sources of an etcd client.
func HasLogin(etcd *clientv3.Client) bool {
	logins.Lock()
	defer logins.Unlock()
	return logins.byAccount[account{etcd.ActiveConnection(), etcd.Username}] != nil
}
