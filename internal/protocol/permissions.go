package protocol

import (
	"sync"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// jobPermissions remembers what etcd has denied for each job, so that a user with permission for
// only NAME and NAME/.once doesn't send failing requests at every tick. It stores nothing for a job
// whose whole record is permitted.
type jobPermissions struct {
	mu     sync.Mutex // guards denied
	denied map[string]denial
}

type denial struct {
	keys  int  // how many keys of the record are denied, counting from the last
	queue bool // the job's queue is denied
}

// of returns how many keys of a job's record the user may access, and whether its queue is denied.
func (p *jobPermissions) of(job string) (recordKeys int, noQueue bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return keys.RecordKeys - p.denied[job].keys, p.denied[job].queue
}

// limitRecord notes that only the first n keys of a job's record are permitted.
func (p *jobPermissions) limitRecord(job string, n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.denied == nil {
		p.denied = map[string]denial{}
	}
	p.denied[job] = denial{keys.RecordKeys - n, p.denied[job].queue}
}

// denyQueue notes that a lock's queue is denied, if the lock is a job with a limited record.
func (p *jobPermissions) denyQueue(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if d, ok := p.denied[name]; ok {
		p.denied[name] = denial{d.keys, true}
	}
}
