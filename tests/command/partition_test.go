package command

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// In every trial, a partitioned `locker run` kills its command before another client can acquire
// the lock. As a control, `etcdctl lock` gets the same faults at the same moments, and must fail to
// do so at least once.
func TestPartition(t *testing.T) {
	t.Parallel()
	const trials = 20
	const ttl = 5 * time.Second
	faults := []string{"both ways", "responses delivered late", "slow responses, then none"}
	session, err := concurrency.NewSession(etcdtest.Connect(t, machines))
	require.NoError(t, err)

	var both atomic.Int32 // trials in which etcdctl's command overlapped with the next holder
	var running sync.WaitGroup
	for i := range trials {
		network := etcdtest.NewNetwork(t, machines)
		t.Cleanup(network.Heal)
		ours, theirs := newLife(t), newLife(t)
		name := etcdtest.NewName()

		p := start(t, network.Endpoints(), "run", "-ttl", ttl.String(), name, "--", "sh", "-c", stubborn(ours))
		e := etcdctl(t, network.Endpoints(), "lock", "--ttl", "5", name+"-etcdctl", "--", "sh", "-c", stubborn(theirs))
		t.Cleanup(func() { unix.Kill(-e.Process.Pid, unix.SIGKILL) })
		ours.awaitStart(t)
		theirs.awaitStart(t)
		overlap := rival(t, name, ours)

		running.Go(func() { // spreads the faults over three keepalive intervals
			time.Sleep(ttl * time.Duration(i) / trials)
			fault := etcdtest.Partitions[faults[i%len(faults)]]
			fault(network, ttl)
		})
		running.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), soon)
			defer cancel()
			err := concurrency.NewMutex(session, name+"-etcdctl").Lock(ctx)
			if assert.NoError(t, err) && !syncutil.Closed(theirs.over) {
				both.Add(1)
			}
		})
		running.Go(func() {
			select {
			case executes := <-overlap:
				assert.False(t, executes, "the command was still running when another client acquired the lock")
			case <-time.After(soon):
				assert.Fail(t, "no other client got the lock")
			}
			assert.Equal(t, exitLost, p.status(t))
		})
	}
	running.Wait()

	t.Logf("etcdctl lock: the command overlapped with the next holder in %d of %d trials", both.Load(), trials)
	require.NotZero(t, both.Load(), "etcdctl lock never overlapped, so these faults prove nothing")
}

// SIGTERM arrives early enough for a command that needs most of the grace period to stop.
func TestPartition_Grace(t *testing.T) {
	t.Parallel()
	network := etcdtest.NewNetwork(t, machines)
	l := newLife(t)
	name := etcdtest.NewName()
	p := start(t, network.Endpoints(), "run", "-ttl", "6s", "-grace", "2s", name, "--", "sh", "-c",
		l.script()+"trap 'sleep 1.2; echo stopped in order; exit 0' TERM; while :; do sleep 0.05; done")
	l.awaitStart(t)
	overlap := rival(t, name, l)

	network.Swallow()

	requireNoOverlap(t, overlap)
	require.Equal(t, exitLost, p.status(t))
	require.Contains(t, p.all(t), "stopped in order")
}

// A partition that heals before the grace period starts has no effect.
func TestPartition_Short(t *testing.T) {
	t.Parallel()
	network := etcdtest.NewNetwork(t, machines)
	l := newLife(t)
	name := etcdtest.NewName()
	script := l.script() + "sleep 10; echo undisturbed"
	p := start(t, network.Endpoints(), "run", "-ttl", "15s", name, "--", "sh", "-c", script)
	l.awaitStart(t)

	network.Swallow()
	time.Sleep(2 * time.Second) // the length of the partition
	network.Heal()

	require.Zero(t, p.status(t))
	require.Equal(t, "undisturbed", strings.TrimSpace(p.all(t)))
}

// If etcd is unreachable when the command exits, `locker run` warns that the lock is still held,
// even if the lease expires before it gives up on the release. It prints none of the library's own
// warnings about the lease.
func TestPartition_AtTheEnd(t *testing.T) {
	t.Parallel()
	for _, ttl := range []string{"3s", "60s"} {
		t.Run(ttl, func(t *testing.T) {
			t.Parallel()
			network := etcdtest.NewNetwork(t, machines)
			l := newLife(t)
			p := start(t, network.Endpoints(), "run", "-ttl", ttl, etcdtest.NewName(), "--", "sh", "-c",
				"trap 'exit 3' USR1; "+l.script()+"while :; do sleep 0.05; done")
			l.awaitStart(t)

			network.Swallow()
			p.signal(t, unix.SIGUSR1)

			require.Equal(t, 3, p.status(t))
			require.Contains(t, p.all(t), "the locks stay held until their lease expires")
			require.Equal(t, 1, strings.Count(p.all(t), "locker: "))
		})
	}
}
