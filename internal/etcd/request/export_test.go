package request

import (
	"testing"
	"time"

	"google.golang.org/grpc"
)

// NewStarvedConn returns a Conn to a healthy cluster, whose [Conn.Starvation] is always the given
// time. Real starvation is impossible in virtual time, where no goroutine waits for a CPU.
func NewStarvedConn(t *testing.T, starvation time.Duration, options ...grpc.DialOption) *Conn {
	servers := NewServers(t)
	servers.Serve("a", newOpenCluster(t))
	conn := logIn(t, ttl, []string{"a"}, append(options, servers.DialOption())...)

	d := &conn.pauses
	d.mu.Lock()
	defer d.mu.Unlock()
	d.timer.Stop()
	d.checked = time.Now().Add(time.Hour)
	d.cpuWait = starvation
	return conn.Conn
}
