package keys

import (
	"cmp"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A Holder describes a lock, its holder and its queue. See locker.Holder for the fields.
type Holder struct {
	Name, Value  string
	Token, Lease int64
	Waiters      []Waiter
	Semaphore    string
	Slot         int
	RWLock, Mode string
}

// A Waiter describes a queue entry. See locker.Waiter for the fields.
type Waiter struct {
	Value        string
	Lease, Since int64
	Slots        int
}

// Under reports whether key, which must begin with prefix, belongs to a lock whose name also begins
// with prefix. For example, the key "a/.waiting/1" begins with "a/", but its lock "a" does not.
func Under(key, prefix string) bool {
	name, _ := LockOf(key)
	return len(name) >= len(prefix)
}

// Holders groups lock keys and queue entries by lock, and returns the locks sorted by name. Every
// key must begin with root, which is trimmed from the names.
func Holders(kvs []*mvccpb.KeyValue, root string) []Holder {
	list := make([]Holder, 0, len(kvs))
	queues := map[string][]*mvccpb.KeyValue{}
	for _, kv := range kvs {
		name, queued := LockOf(string(kv.Key))
		if name = strings.TrimPrefix(name, root); queued {
			queues[name] = append(queues[name], kv)
		} else {
			list = append(list, NewHolder(name, kv))
		}
	}
	for i := range list {
		list[i].addWaiters(queues[list[i].Name])
		delete(queues, list[i].Name)
	}
	for name, queue := range queues { // queues without a lock key: free locks and semaphores
		list = append(list, NewHolder(name, nil))
		list[len(list)-1].addWaiters(queue)
	}
	slices.SortFunc(list, func(a, b Holder) int { // slot 2 comes before slot 10
		return cmp.Or(strings.Compare(a.queue(), b.queue()), cmp.Compare(a.Slot, b.Slot))
	})
	return list
}

// NewHolder returns the [Holder] for the lock key kv, which is nil if the lock is free.
func NewHolder(name string, kv *mvccpb.KeyValue) Holder {
	h := Holder{Name: name}
	if rwlock, ok := RWLockOf(name); ok {
		h.RWLock = rwlock
	}
	if kv != nil {
		h.Value, h.Token, h.Lease = string(kv.Value), kv.ModRevision, kv.Lease
		h.Semaphore, h.Slot, _ = SlotOf(name)
		h.Mode = ModeOf(name, h.Value)
	}
	return h
}

func (h *Holder) addWaiters(queue []*mvccpb.KeyValue) {
	for _, kv := range queue {
		w := Waiter{Value: string(kv.Value), Lease: kv.Lease, Since: kv.CreateRevision}
		if semaphore, slots, value, ok := ParseWaiter(h.Name, w.Value); ok {
			h.Semaphore, h.Slot, w.Slots, w.Value = semaphore, -1, slots, value
		}
		h.Waiters = append(h.Waiters, w)
	}
	slices.SortFunc(h.Waiters, func(a, b Waiter) int { return cmp.Compare(a.Since, b.Since) })
}

// queue returns QueueOf(h.Name). It skips the string search for ordinary locks, because the search
// would dominate the cost of sorting.
func (h *Holder) queue() string {
	if h.Semaphore == "" && h.Slot == 0 {
		return h.Name
	}
	return QueueOf(h.Name)
}
