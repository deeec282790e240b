package state

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	cluster "github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A Keyspace is a copy of all keys that begin with a prefix. It shows locks, the clients that wait
// for them, and jobs.
type Keyspace struct {
	Prefix string
	KVs    map[string]*mvccpb.KeyValue
}

// ReadAll returns the keys that begin with a prefix.
func ReadAll(c *connect.Conn, prefix string) (Keyspace, error) {
	client, stop := c.Reader()
	defer stop()
	k := Keyspace{Prefix: prefix}
	return k, c.Explain(k.Read(context.Background(), client))
}

func (k *Keyspace) Read(ctx context.Context, client *cluster.Client) error {
	kvs := map[string]*mvccpb.KeyValue{}
	err := scan(ctx, client, k.Prefix, func(kv *mvccpb.KeyValue) { kvs[string(kv.Key)] = kv })
	if err == nil {
		k.KVs = kvs
	}
	return err
}

// firstPage is the number of keys in the first page of a scan. For each page, etcd counts all keys
// that follow. So each page has four times as many keys as the one before.
const firstPage = 200

// scan calls f for each key that begins with a prefix, in pages.
func scan(ctx context.Context, client *cluster.Client, prefix string, f func(*mvccpb.KeyValue)) error {
	from := cmp.Or(prefix, "\x00")
	for limit := int64(firstPage); ; limit *= 4 {
		r := client.CommitAlone(client.Within(ctx), &pb.TxnRequest{Success: []*pb.RequestOp{keys.Page(from, prefix, limit)}})
		if r.Err != nil {
			return r.Err
		}
		page := r.Value.Responses[0].GetResponseRange()
		for _, kv := range page.GetKvs() {
			f(kv)
			from = string(kv.Key) + "\x00"
		}
		if !page.GetMore() {
			return nil
		}
	}
}

// Changed stores a change that a watch reports, unless a read has found a later one.
func (k *Keyspace) Changed(e cluster.Event) {
	key := string(e.KV.Key)
	switch old := k.KVs[key]; {
	case old != nil && old.ModRevision >= e.KV.ModRevision:
	case e.Deleted:
		delete(k.KVs, key)
	default:
		k.KVs[key] = e.KV
	}
}

// Holders returns the locks as locker.Client.Holders does. It adds the plain keys that block locks:
// those that clients wait for, and the one whose name is the whole prefix.
func (k *Keyspace) Holders() []locker.Holder {
	locks := map[string]*locker.Holder{}
	for key, kv := range k.KVs {
		name, queued := keys.LockOf(key)
		if len(name) < len(k.Prefix) || kv.Lease == 0 && (queued || name != k.Prefix) { // "a/.waiting/1" has the prefix "a/", and its lock has not
			continue
		}
		h := locks[name]
		if h == nil {
			h = &locker.Holder{Name: name}
			locks[name] = h
		}
		if queued {
			h.Waiters = append(h.Waiters, locker.Waiter{Value: string(kv.Value), Lease: kv.Lease, Since: kv.CreateRevision})
		} else {
			h.Value, h.Token, h.Lease = string(kv.Value), kv.ModRevision, kv.Lease
			h.Mode = keys.ModeOf(name, h.Value)
		}
	}
	list := make([]locker.Holder, 0, len(locks))
	for _, h := range locks {
		k.complete(h)
		list = append(list, *h)
	}
	slices.SortFunc(list, func(a, b locker.Holder) int { // slot 2 comes before slot 10
		return cmp.Or(strings.Compare(keys.QueueOf(a.Name), keys.QueueOf(b.Name)), cmp.Compare(a.Slot, b.Slot))
	})
	return list
}

// complete fills in what several keys say together.
func (k *Keyspace) complete(h *locker.Holder) {
	if semaphore, slot, ok := keys.SlotOf(h.Name); ok {
		h.Semaphore, h.Slot = semaphore, slot
	}
	if name, ok := keys.RWLockOf(h.Name); ok {
		h.RWLock = name
	}
	slices.SortFunc(h.Waiters, func(a, b locker.Waiter) int { return cmp.Compare(a.Since, b.Since) })
	for i, w := range h.Waiters {
		if semaphore, slots, value, ok := keys.ParseWaiter(h.Name, w.Value); ok {
			h.Semaphore, h.Slot, h.Waiters[i].Slots, h.Waiters[i].Value = semaphore, -1, slots, value
		}
	}
	if plain := k.KVs[h.Name]; h.Token == 0 && h.Semaphore == "" && plain != nil {
		h.Value, h.Token = string(plain.Value), plain.ModRevision
	}
}

// FinishedRuns returns the last finished run of each job, in the order of the names.
func (k *Keyspace) FinishedRuns() (runs []job.Run) {
	for key, kv := range k.KVs {
		name, isTick := strings.CutSuffix(key, job.TickSuffix)
		tick, err := time.Parse(time.RFC3339Nano, string(kv.Value))
		if !isTick || len(name) < len(k.Prefix) || kv.Lease != 0 || err != nil || job.FormatTick(tick) != string(kv.Value) {
			continue
		}
		r := job.Run{Job: name, Tick: tick}
		if details := k.KVs[job.RunKey(name)]; details != nil && details.ModRevision == kv.ModRevision {
			r.AddDetails(string(details.Value))
		}
		runs = append(runs, r)
	}
	slices.SortFunc(runs, func(a, b job.Run) int { return strings.Compare(a.Job, b.Job) })
	return runs
}

// AddKey adds the key of a lock that has no lease. No client holds the lock then, and none can take
// it.
func AddKey(ctx context.Context, c *connect.Conn, h *locker.Holder) error {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(c.Timeout))
	defer cancel()
	resp, err := c.Etcd.Get(ctx, h.Name)
	if err != nil {
		return c.Explain(err)
	}
	for _, kv := range resp.Kvs {
		h.Value, h.Token, h.Lease = string(kv.Value), kv.ModRevision, kv.Lease
	}
	return nil
}
