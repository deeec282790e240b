package everyday

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/dns/dnsmessage"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// A nameServer resolves a name such as 127-77-0-1.test to the address that it spells. A query that
// is sent while the network is down is lost, like any UDP packet.
type nameServer struct{ network *valve }

func (s nameServer) resolver() *net.Resolver {
	return &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		go s.respond(server)
		return client, nil
	}}
}

func (s nameServer) respond(c net.Conn) {
	defer c.Close()
	var size uint16
	binary.Read(c, binary.BigEndian, &size)
	query := make([]byte, size)
	io.ReadFull(c, query)
	var m dnsmessage.Message
	if m.Unpack(query) != nil || s.network.reopened.Load() != nil {
		io.Copy(io.Discard, c)
		return
	}
	q := m.Questions[0]
	m.Response, m.Authoritative, m.Additionals = true, true, nil
	switch ip := net.ParseIP(strings.ReplaceAll(strings.TrimSuffix(q.Name.String(), ".test."), "-", ".")); {
	case ip == nil:
		m.RCode = dnsmessage.RCodeNameError
	case q.Type == dnsmessage.TypeA:
		m.Answers = []dnsmessage.Resource{{Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}, Body: &dnsmessage.AResource{A: [4]byte(ip.To4())}}}
	}
	response, _ := m.Pack()
	c.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(response))), response...))
}

// The endpoints are host names, and the client briefly loses its network, including DNS. The outage
// costs the lease no more time than it lasts, whether or not the connections survive it.
func TestHostNames_ShortOutage(t *testing.T) {
	defer func(original *net.Resolver) { net.DefaultResolver = original }(net.DefaultResolver)
	// Package net creates channels during its first lookup, which must not happen in a bubble.
	nameServer{new(valve)}.resolver().LookupHost(t.Context(), "127-0-0-1.test")

	const ttl, phases = 15 * time.Second, 4
	for _, c := range []struct {
		endpoints int
		outage    time.Duration
		resets    bool
	}{{3, 2500 * ms, false}, {3, 7500 * ms, false}, {1, 7500 * ms, false}, {3, 2500 * ms, true}, {1, 7500 * ms, true}} {
		for phase := range time.Duration(phases) {
			simnet.Run(t, func(t *testing.T) {
				t.Cleanup(func() { time.Sleep(time.Minute) }) // lets the lost queries time out
				cluster := newVirtualCluster(t, situation{})
				net.DefaultResolver = nameServer{&cluster.networks[subjects]}.resolver()
				var names []string
				for _, endpoint := range cluster.endpoints(subjects)[:c.endpoints] {
					names = append(names, strings.Replace(strings.ReplaceAll(endpoint, ".", "-"), ":", ".test:", 1))
				}
				client, err := locker.New(names, 5, int64(ttl.Seconds()), t.Context())
				require.NoError(t, err)
				defer client.Close()
				lock := client.Lock("lock", ours, nil)
				time.Sleep(ttl + (phase+1)*ttl/3/phases - 100*ms)

				cluster.stall(subjects)
				if c.resets {
					cluster.sever(subjects)
				}
				time.AfterFunc(c.outage, func() { cluster.heal(subjects) })
				least := lock.Remaining()
				for range 60 {
					go client.Inspect("other")
					time.Sleep(250 * ms)
					least = min(least, lock.Remaining())
				}
				assert.True(t, lock.Held(), "%+v", c)
				assert.Greater(t, least, ttl*9/10-ttl/3-c.outage-750*ms, "%+v", c)
			})
		}
	}
}
