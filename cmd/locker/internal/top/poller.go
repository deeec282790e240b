//go:build linux || darwin || freebsd || openbsd || dragonfly

package top

import (
	"context"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
)

// A poller reads keys and leases for a view, one thing at a time.
type poller struct {
	conn    *connect.Conn
	tracker state.Tracker // used by the read that is under way
	prefix  string
	ctx     context.Context
	end     context.CancelFunc
	running sync.WaitGroup
	answers chan answer

	// These fields belong to the goroutine that calls the methods.
	busy    bool         // an answer will come
	reading bool         // it has all keys
	missed  bool         // the watch may have missed a change
	rest    time.Time    // no read of all keys begins before
	fresh   time.Time    // no update of the view begins before
	asked   time.Time    // when the last read of leases began
	later   []etcd.Event // changes during a read of all keys
}

// An answer is the result of one read.
type answer struct {
	kvs    map[string]*mvccpb.KeyValue // nil if only leases were read
	leases map[int64]state.Lifetime
	took   time.Duration
	err    error
}

func newPoller(c *connect.Conn, prefix string) *poller {
	p := &poller{conn: c, prefix: prefix, answers: make(chan answer, 1)}
	p.ctx, p.end = context.WithCancel(context.Background())
	return p
}

func (p *poller) stop() {
	p.end()
	p.running.Wait()
}

// poll stores changes that the watch has reported, and begins the next read if it is time for one.
func (p *poller) poll(v *view, changes []etcd.Event) error {
	now := time.Now()
	for _, e := range changes {
		switch {
		case e.Err != nil:
			return e.Err
		case e.KV == nil:
			p.missed = true
		case p.reading:
			p.later = append(p.later, e)
		case v.keys.KVs != nil:
			v.apply(e, now)
		}
	}
	if v.changed && now.After(p.fresh) {
		v.update()
		p.fresh = time.Now().Add(restShare * time.Since(now))
	}
	switch {
	case p.busy:
	case p.missed && now.After(p.rest):
		p.missed, p.reading = false, true
		p.start(p.readKeys)
	case now.Sub(p.asked) >= leaseInterval:
		p.asked = now
		var held []state.Holder
		for _, r := range v.visible() {
			held = append(held, r.Holder)
		}
		p.start(func() answer { return p.readLeases(held) })
	}
	return nil
}

func (p *poller) start(read func() answer) {
	p.busy = true
	p.running.Go(func() {
		began := time.Now()
		a := read()
		a.took = time.Since(began)
		p.answers <- a
	})
}

// note stores an answer in the view. Its error says that the view has nothing to show.
func (p *poller) note(v *view, a answer) error {
	now := time.Now()
	if p.reading && a.err != nil {
		if v.keys.KVs == nil {
			return a.err
		}
		p.missed = true
	}
	p.busy, p.reading = false, false
	v.answered(a.err, now)
	if a.kvs != nil {
		v.read(a.kvs, now)
		p.rest = now.Add(restShare * a.took)
	} else if a.err == nil {
		v.leases = a.leases
	}
	for _, e := range p.later {
		v.apply(e, now)
	}
	p.later = nil
	if a.kvs != nil {
		v.update()
	}
	return nil
}

func (p *poller) readKeys() answer {
	k, err := state.Read(p.ctx, p.conn, state.Selection{Prefix: p.prefix})
	if err != nil {
		return answer{err: err}
	}
	return answer{kvs: k.KVs}
}

// readLeases reads the leases of holders, which also shows whether etcd responds.
func (p *poller) readLeases(held []state.Holder) (a answer) {
	a.leases, a.err = p.tracker.Read(p.ctx, p.conn.Etcd, p.prefix+"\x00", state.LeasesOf(held))
	return a
}
