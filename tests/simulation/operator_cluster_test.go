package simulation

import (
	"context"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// leaderIndex returns the index of the etcd leader among the members.
func (o *operator) leaderIndex() int { return int(o.cluster.Leader().ID) - 1 }

// pauseMember pauses a random member for d.
func (o *operator) pauseMember(r *rand.Rand, d time.Duration) {
	i := r.IntN(members)
	wasRunning := o.net.Pause(i)
	if !wasRunning {
		return
	}

	time.Sleep(d)
	o.net.Resume(i, 0)
}

// pauseLeader pauses the etcd leader for d, and elects a new one after at most a second. When the
// deposed leader resumes, it briefly believes that it still leads, and may revoke leases that have
// been renewed. That is a documented limitation, so those revocations count as external writes.
func (o *operator) pauseLeader(_ *rand.Rand, d time.Duration) {
	const unaware = time.Second // until the deposed leader learns of its successor

	leader := o.leaderIndex()
	wasRunning := o.net.Pause(leader)
	if !wasRunning {
		return
	}
	o.notice("the leader is frozen for %v", d)

	election := min(d, time.Second)
	time.Sleep(election)
	o.cluster.ElectLeader()
	o.cluster.ProlongLeases(unaware) // covers the keepalives that the deposed leader accepts
	time.Sleep(d - election)

	if successor := o.leaderIndex(); o.net.Paused(successor) { // see unseenElection
		o.mu.Lock()
		o.misledUntil = time.Now().Add(unaware + o.ttl)
		o.mu.Unlock()
	}
	o.externally("the former leader resumes", func() { o.net.Resume(leader, unaware) })
}

// replaceLeader pauses the etcd leader for d, and elects a new one once outage has elapsed.
func (o *operator) replaceLeader(outage, d time.Duration) {
	leader := o.leaderIndex()
	o.net.Pause(leader)
	o.notice("the leader is frozen in the calm")

	time.Sleep(outage)
	o.cluster.ElectLeader()

	time.Sleep(d - outage)
	o.net.Resume(leader, 0)
}

// lag stops a random member from applying commits for d.
func (o *operator) lag(r *rand.Rand, d time.Duration) { lag(o.cluster, r, d) }

func lag(cluster *memetcd.Cluster, r *rand.Rand, d time.Duration) {
	m := cluster.Members()[r.IntN(members)]
	m.Lag(true)
	time.Sleep(d)
	m.Lag(false)
}

// lagRepeatedly makes one random member lag at a time, until end.
func (o *operator) lagRepeatedly(end time.Time) {
	r := o.net.Rand("lag")
	for time.Now().Before(end) {
		o.notice("a member lags behind in the calm")
		d := min(upTo(r, 2*o.ttl), time.Until(end))
		o.lag(r, d)
		sleepUpTo(r, time.Second, end)
	}
}

// compact compacts etcd's history up to the latest revision.
func (o *operator) compact(*rand.Rand, time.Duration) {
	o.mu.Lock()
	revision := o.revision
	o.mu.Unlock()

	o.request("compacts the history", func(ctx context.Context, m *memetcd.Member) {
		m.Compact(ctx, &pb.CompactionRequest{Revision: revision})
	})
}

// backUp takes the snapshot that the next restore uses.
func (o *operator) backUp(*rand.Rand, time.Duration) {
	backup := o.cluster.Snapshot()
	o.mu.Lock()
	defer o.mu.Unlock()
	o.backup = backup
}

// restoreBackup stops the cluster for d, and restarts it from the latest backup. r is nil in the
// calm.
func (o *operator) restoreBackup(r *rand.Rand, d time.Duration) {
	var paused []int
	for i := range members {
		wasRunning := o.net.Pause(i)
		if wasRunning {
			paused = append(paused, i)
		}
	}
	time.Sleep(d)

	o.forget()
	o.mu.Lock()
	backup := o.backup
	o.mu.Unlock()

	// During the storm, the restored cluster may get a new ID, which makes clients reject requests
	// for a TTL. Only the recovery time of seeds with authentication allows for that.
	backup.NewID = 0
	if r != nil && o.login {
		backup.NewID = uint64(r.IntN(3))
	}
	o.cluster.Restore(backup)
	resp := o.readAll()
	o.restored(resp.GetKvs())

	for _, i := range paused {
		o.net.Resume(i, 0)
	}
}

func (o *operator) readAll() (resp *pb.RangeResponse) {
	o.request("reads all keys", func(ctx context.Context, m *memetcd.Member) {
		resp, _ = m.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	})
	return resp
}
