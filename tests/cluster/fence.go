package main

import (
	"net"
	"sync"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A fence is a proxy in front of every member's peer port, which can partition the cluster. etcd
// advertises the same peer address to all other members, so they share one listener. For each
// connection, the fence finds out which member dialed, and routes it through that pair's link.
type fence struct {
	members  []*member
	links    [][]*etcdtest.Link // [from][to]
	isolated []bool             // by member; used only by the main goroutine
	fronts   []net.Listener
	accepts  sync.WaitGroup // one goroutine per front
}

// newFence returns a fence, and changes the members' peer URLs to point to it. The fence delays
// all traffic by the given time, until a partition is healed.
func newFence(members []*member, delay time.Duration) (*fence, error) {
	f := &fence{members: members, isolated: make([]bool, len(members))}
	for range members {
		var row []*etcdtest.Link
		for _, to := range members {
			link := etcdtest.NewLink(to.peer)
			link.Delay(delay)
			row = append(row, link)
		}
		f.links = append(f.links, row)
	}

	for to, m := range members {
		front, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			f.close()
			return nil, err
		}
		f.fronts = append(f.fronts, front)
		m.peerURL = "http://" + front.Addr().String()
		f.accepts.Go(func() { f.accept(front, to) })
	}
	return f, nil
}

// accept routes the connections to one member until its listener is closed.
func (f *fence) accept(front net.Listener, to int) {
	for {
		conn, err := front.Accept()
		if err != nil {
			return
		}
		f.route(conn.(*net.TCPConn), to)
	}
}

// route passes a connection to the link from the member that dialed it.
func (f *fence) route(conn *net.TCPConn, to int) {
	// The lookup is slow, and peers redial a dead member constantly, so skip it in that case.
	if f.members[to].pid.Load() == 0 {
		reset(conn)
		return
	}

	from := dialedBy(conn, f.members)
	if from < 0 {
		reset(conn)
		return
	}
	f.links[from][to].Serve(conn)
}

// reset rejects a connection, like a closed port.
func reset(conn *net.TCPConn) {
	conn.SetLinger(0)
	conn.Close()
}

// setIsolated partitions a member from all others in both directions, or reconnects it.
func (f *fence) setIsolated(member int, isolated bool) {
	f.isolated[member] = isolated
	for from, row := range f.links {
		for to, link := range row {
			if f.isolated[from] || f.isolated[to] {
				link.Swallow()
			} else {
				link.Heal()
			}
		}
	}
}

func (f *fence) close() {
	for _, front := range f.fronts {
		front.Close()
	}
	f.accepts.Wait()

	for _, row := range f.links {
		for _, link := range row {
			link.Close()
		}
	}
}
