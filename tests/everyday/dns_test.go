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

// respond serves one query. On a stream, each message is preceded by its size.
func (s nameServer) respond(c net.Conn) {
	defer c.Close()

	var size uint16
	binary.Read(c, binary.BigEndian, &size)
	query := make([]byte, size)
	io.ReadFull(c, query)

	var m dnsmessage.Message
	err := m.Unpack(query)
	if err != nil || s.network.isShut() {
		io.Copy(io.Discard, c) // until the resolver gives up
		return
	}

	resolve(&m)
	response, _ := m.Pack()
	header := binary.BigEndian.AppendUint16(nil, uint16(len(response)))
	c.Write(append(header, response...))
}

// resolve turns a query into its response.
func resolve(m *dnsmessage.Message) {
	m.Response = true
	m.Authoritative = true
	m.Additionals = nil

	question := m.Questions[0]
	label := strings.TrimSuffix(question.Name.String(), ".test.")
	ip := net.ParseIP(strings.ReplaceAll(label, "-", "."))
	switch {
	case ip == nil:
		m.RCode = dnsmessage.RCodeNameError
	case question.Type == dnsmessage.TypeA:
		m.Answers = []dnsmessage.Resource{{
			Header: dnsmessage.ResourceHeader{Name: question.Name, Class: question.Class},
			Body:   &dnsmessage.AResource{A: [4]byte(ip.To4())},
		}}
	}
}

// withHostNames replaces the IP address of each endpoint with the name that resolves to it.
func withHostNames(endpoints []string) (named []string) {
	for _, endpoint := range endpoints {
		ip, port, _ := strings.Cut(endpoint, ":")
		named = append(named, strings.ReplaceAll(ip, ".", "-")+".test:"+port)
	}
	return named
}

// The endpoints are host names, and the client briefly loses its network, including DNS. The outage
// costs the lease no more time than it lasts, whether or not the connections survive it.
func TestHostNames_ShortOutage(t *testing.T) {
	defer func(original *net.Resolver) { net.DefaultResolver = original }(net.DefaultResolver)

	// Package net creates channels during its first lookup, which must not happen in a bubble.
	nameServer{new(valve)}.resolver().LookupHost(t.Context(), "127-0-0-1.test")

	const (
		ttl               = 15 * time.Second
		keepaliveInterval = ttl / 3
		phases            = 4 // of the keepalive cycle, at which the outage begins

		// The least that Remaining returns without an outage, just before a keepalive.
		usualLeast = ttl*9/10 - keepaliveInterval
		tolerance  = 750 * ms
	)
	for _, c := range []struct {
		endpoints int
		outage    time.Duration
		resets    bool
	}{
		{endpoints: 3, outage: 2500 * ms},
		{endpoints: 3, outage: 7500 * ms},
		{endpoints: 1, outage: 7500 * ms},
		{endpoints: 3, outage: 2500 * ms, resets: true},
		{endpoints: 1, outage: 7500 * ms, resets: true},
	} {
		for phase := range time.Duration(phases) {
			simnet.Run(t, func(t *testing.T) {
				t.Cleanup(func() { time.Sleep(time.Minute) }) // lets the lost queries time out
				cluster := newVirtualCluster(t, situation{})
				net.DefaultResolver = nameServer{&cluster.networks[subjects]}.resolver()

				names := withHostNames(cluster.endpoints(subjects)[:c.endpoints])
				client, err := locker.New(names, 5, int64(ttl.Seconds()), t.Context())
				require.NoError(t, err)
				defer client.Close()

				lock := client.Lock("lock", ours, nil)
				time.Sleep(ttl + (phase+1)*keepaliveInterval/phases - 100*ms)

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
				assert.Greater(t, least, usualLeast-c.outage-tolerance, "%+v", c)
			})
		}
	}
}
