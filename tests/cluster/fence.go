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
	members []*member
	links   [][]*etcdtest.Link // [from][to]
	out     []bool             // by member; used only by the main goroutine
	fronts  []net.Listener
	accepts sync.WaitGroup // one goroutine per front
}

// newFence returns a fence, and changes the members' peer URLs to point to it. The fence delays
// all traffic by the given time, until a partition is healed.
func newFence(members []*member, delay time.Duration) (*fence, error) {
	f := &fence{members: members, out: make([]bool, len(members))}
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

func (f *fence) accept(front net.Listener, to int) {
	for {
		conn, err := front.Accept()
		if err != nil {
			return
		}
		from := -1
		// The lookup is slow, and peers redial a dead member constantly, so skip it in that case.
		if f.members[to].pid.Load() != 0 {
			from = dialedBy(conn, f.members)
		}
		if from >= 0 {
			f.links[from][to].Serve(conn.(*net.TCPConn))
			continue
		}
		conn.(*net.TCPConn).SetLinger(0) // resets the connection, like a closed port
		conn.Close()
	}
}

// isolate partitions a member from all others in both directions, or reconnects it if out is false.
func (f *fence) isolate(member int, out bool) {
	f.out[member] = out
	for from, row := range f.links {
		for to, link := range row {
			if f.out[from] || f.out[to] {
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
