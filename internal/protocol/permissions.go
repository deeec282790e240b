package protocol

import (
	"sync"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// jobPermissions remembers which of each job's keys etcd has denied access to. An etcd user may
// have permission for only NAME and NAME/.once, and the client would otherwise send failing
// requests at every tick. Nothing is stored for a job whose whole record is accessible.
type jobPermissions struct {
	mu     sync.Mutex // guards denied
	denied map[string]denial
}

// A denial describes the keys of one job that the etcd user may not access.
type denial struct {
	keyCount int  // how many keys of the record are denied, counting from the last
	queue    bool // the job's queue is denied
}

// of returns how many keys of a job's record the user may access, and whether its queue is denied.
func (p *jobPermissions) of(job string) (recordKeys int, noQueue bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	d := p.denied[job]
	return keys.RecordKeys - d.keyCount, d.queue
}

// limitRecord notes that only the first n keys of a job's record are permitted.
func (p *jobPermissions) limitRecord(job string, n int) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.denied == nil {
		p.denied = map[string]denial{}
	}
	d := p.denied[job]
	d.keyCount = keys.RecordKeys - n
	p.denied[job] = d
}

// denyQueue notes that etcd has denied access to a lock's queue. It does nothing unless the lock
// belongs to a job for which limitRecord has been called.
func (p *jobPermissions) denyQueue(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if d, ok := p.denied[name]; ok {
		d.queue = true
		p.denied[name] = d
	}
}
