package everyday

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

const ms = time.Millisecond

// latencies holds a round-trip time for each member.
type latencies [members]time.Duration

// A situation is a healthy cluster or an everyday failure.
type situation struct {
	name string

	healthy       bool          // etcd must have nothing to complain about
	outage        bool          // the clients under test cannot reach a quorum
	othersProceed bool          // other clients can, so they take over the locks
	holderLost    bool          // the rival of the paused calls never releases its locks
	slow          bool          // real etcd takes long, but is mostly idle
	transient     bool          // the failure is already over when begin returns
	passwordOnly  bool          // the situation doesn't exist without auth tokens
	changesRoles  bool          // etcd rejects the writes in flight of every authenticated client
	clientNetwork bool          // the clients' network fails, which takes proxies on real etcd
	virtualOnly   bool          // real etcd can't be put in this situation
	latency       latencies     // added to each round trip of the clients under test, by member
	commitTime    time.Duration // the round trip between members, which each request waits for

	// front, if it isn't nil, starts the only endpoint of the clients under test.
	front func(*testing.T, *virtualCluster) *route

	// begin causes the failure, and returns a function that repairs it, or nil.
	begin func(w *world) (repair func())
}

// existsWith reports whether the situation can arise for a service that authenticates this way.
func (s situation) existsWith(a auth) bool {
	if s.changesRoles {
		return a != anonymous
	}
	return a == password || !s.passwordOnly
}

// needsAllCommands reports whether the situation exposes a request that bypasses the library's
// failover and retries. Such a request hangs on a member that is partitioned from its peers, and
// fails when a role changes.
func (s situation) needsAllCommands() bool {
	memberPartitioned := strings.Contains(s.name, "partitioned") && !s.outage
	return memberPartitioned || s.changesRoles
}

var situations = []situation{
	{name: "healthy", healthy: true, begin: noFailure},
	{
		name:          "distant and shared with other applications",
		healthy:       true,
		clientNetwork: true,
		latency:       latencies{40 * ms, 40 * ms, 40 * ms},
		begin:         share,
	},
	{
		name:        "members at different distances",
		healthy:     true,
		virtualOnly: true,
		latency:     latencies{0, 40 * ms, 160 * ms},
		begin:       noFailure,
	},

	{name: "rolling restart", slow: true, transient: true, begin: func(w *world) func() {
		for m := range members {
			w.stop(m)
			w.start(m)
		}
		return nil
	}},
	{name: "follower down", begin: onFollower(kill)},
	{name: "leader down", begin: onLeader(kill)},
	{name: "follower frozen", begin: onFollower(freeze)},
	{name: "leader frozen", begin: onLeader(freeze)},
	{name: "follower slow", virtualOnly: true, begin: onFollower(slowDown)},
	{name: "follower partitioned", begin: onFollower(isolate)},
	{name: "leader partitioned", begin: onLeader(isolate)},
	{name: "follower frozen behind a load balancer", virtualOnly: true, front: startBalancer, begin: onFollower(freeze)},
	{name: "follower frozen behind a proxy", virtualOnly: true, front: startProxy, begin: onFollower(freeze)},
	{name: "followers cannot forward keepalives", virtualOnly: true, begin: func(w *world) func() {
		w.cluster.(*virtualCluster).unforwarded.Store(true)
		return nil
	}},

	{
		name:         "hung follower restarts and rejects auth tokens",
		virtualOnly:  true,
		passwordOnly: true,
		transient:    true,
		begin:        restartHungFollower,
	},
	{name: "auth tokens expire", passwordOnly: true, begin: func(w *world) func() {
		expireTokens(w)
		return nil
	}},
	{name: "auth tokens expire and follower frozen", passwordOnly: true, begin: func(w *world) func() {
		follower := w.follower()
		expireTokens(w)
		return freeze(w, follower)
	}},
	// The commit time keeps writes in flight for long enough that many of them meet a change.
	{name: "an unrelated role changes", changesRoles: true, transient: true, commitTime: 20 * ms, begin: changeRole},

	{name: "client pauses briefly", clientNetwork: true, transient: true, begin: func(w *world) func() {
		w.stall(subjects)
		time.Sleep(time.Second)
		w.heal(subjects)
		return nil
	}},
	{name: "packets dropped", virtualOnly: true, transient: true, begin: func(w *world) func() {
		w.cluster.(*virtualCluster).dropPackets(2300 * ms)
		return nil
	}},
	{name: "holder crashes", clientNetwork: true, holderLost: true, begin: func(w *world) func() {
		w.sever(holders)
		return func() { w.heal(holders) }
	}},
	{name: "holder pauses", clientNetwork: true, holderLost: true, begin: stall(holders)},

	{name: "client partitioned", clientNetwork: true, outage: true, othersProceed: true, begin: stall(subjects)},
	{name: "quorum lost", outage: true, begin: func(w *world) func() {
		w.kill(0, 1)
		return func() { w.start(0, 1) }
	}},
	{name: "full restart", outage: true, begin: func(w *world) func() {
		w.kill(0, 1, 2)
		return func() { w.start(0, 1, 2) }
	}},
}

func noFailure(*world) func() { return nil }

// A memberFailure strikes one member. Its repair is never nil, but may leave the member as it is.
type memberFailure func(w *world, member int) (repair func())

func onFollower(fail memberFailure) func(*world) func() {
	return func(w *world) func() { return fail(w, w.follower()) }
}

func onLeader(fail memberFailure) func(*world) func() {
	return func(w *world) func() { return fail(w, w.leader()) }
}

func kill(w *world, member int) func() {
	w.kill(member)
	return func() {}
}

// slowLag is how late a slow member applies commits.
const slowLag = 300 * ms

func slowDown(w *world, member int) func() {
	w.cluster.(*virtualCluster).slowDown(member, slowLag)
	return func() {}
}

func freeze(w *world, member int) func() {
	w.freeze(member)
	return func() { w.thaw(member) }
}

func isolate(w *world, member int) func() {
	w.isolate(member)
	return func() { w.rejoin(member) }
}

func stall(g group) func(*world) func() {
	return func(w *world) func() {
		w.stall(g)
		return func() { w.heal(g) }
	}
}

// restartHungFollower freezes a follower and then restarts it, so that it forgets the auth tokens.
func restartHungFollower(w *world) func() {
	w.cluster.(*virtualCluster).certified.Store(true)

	follower := w.follower()
	w.freeze(follower)
	time.Sleep(3 * time.Second)

	w.thaw(follower)
	w.kill(follower)
	w.start(follower)
	return nil
}

// expireTokens invalidates the service's auth tokens by setting its password to the same value.
func expireTokens(w *world) {
	_, err := w.admin.UserChangePassword(w.t.Context(), user, etcdtest.PasswordOf(user))
	assert.NoError(w.t, err)
}

// changeRole has an operator's script grant permissions to another application's role. The script
// is shorter than the request timeout, because etcd rejects every attempt of a write for as long as
// the changes come faster than its commits.
func changeRole(w *world) func() {
	const (
		role       = "other"
		scriptTime = 2 * time.Second
	)

	ctx := w.t.Context()
	_, err := w.admin.RoleAdd(ctx, role)
	assert.NoError(w.t, err)

	granted := 0
	stop := w.background(func() {
		granted++
		key := fmt.Sprint("other/", granted)
		_, err := w.admin.RoleGrantPermission(ctx, role, key, "", clientv3.PermissionType(clientv3.PermRead))
		assert.NoError(w.t, err)
	})
	time.Sleep(scriptTime)
	stop()
	return nil
}

// share has another application keep writing its own keys, and compacting the history.
func share(w *world) func() {
	const (
		valueSize         = 1000
		distinctKeys      = 1000
		putsPerTxn        = 20
		putsPerCompaction = 200
	)

	value := strings.Repeat("x", valueSize)
	written := 0
	return w.background(func() {
		ctx := w.t.Context()
		var puts []clientv3.Op
		for range putsPerTxn {
			written++
			key := fmt.Sprint("other/", written%distinctKeys)
			puts = append(puts, clientv3.OpPut(key, value))
		}

		resp, err := w.admin.Txn(ctx).Then(puts...).Commit()
		if err == nil && written%putsPerCompaction == 0 {
			_, err = w.admin.Compact(ctx, resp.Header.Revision)
		}
		assert.NoError(w.t, err)
	})
}
