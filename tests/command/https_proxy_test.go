package command

import (
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// newHTTPSProxy starts a CONNECT proxy that tunnels to etcd, whichever host is requested. The
// returned channel receives the method and host of each request.
func newHTTPSProxy(t *testing.T) (url string, hosts <-chan string) {
	t.Helper()
	asked := make(chan string, 100)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		asked <- r.Method + " " + r.Host
		tunnelToEtcd(w)
	}))
	t.Cleanup(server.Close)
	return server.URL, asked
}

// tunnelToEtcd accepts a CONNECT request, and relays bytes until either side closes its connection.
func tunnelToEtcd(w http.ResponseWriter) {
	etcd, err := net.Dial("tcp", strings.TrimPrefix(machines[0], "http://"))
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadGateway)
		return
	}
	defer etcd.Close()

	client, buffered, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer client.Close()
	io.WriteString(client, "HTTP/1.1 200 Connection established\r\n\r\n")

	var copying sync.WaitGroup
	copying.Go(func() {
		io.Copy(client, etcd)
		client.Close()
	})
	io.Copy(etcd, buffered)
	etcd.Close()
	copying.Wait()
}

// HTTPS_PROXY is honored, as in any other gRPC client.
func TestHTTPSProxy(t *testing.T) {
	t.Parallel()
	proxy, hosts := newHTTPSProxy(t)
	name := etcdtest.NewName()
	run := func(endpoint string) *process {
		cmd := exec.Command(program, "run", name, "--", "echo", "it runs")
		cmd.Env = []string{"HTTPS_PROXY=" + proxy}
		return launch(t, cmd, []string{endpoint})
	}

	p := run("http://etcd.invalid:2379") // reachable only through the proxy
	require.Zero(t, p.status(t))
	require.Contains(t, p.all(t), "it runs")
	require.Equal(t, "CONNECT etcd.invalid:2379", etcdtest.Receive(t, hosts))

	for len(hosts) > 0 {
		<-hosts
	}
	p = run(machines[0])
	require.Zero(t, p.status(t), "loopback needs no proxy")
	require.Empty(t, hosts)
}
