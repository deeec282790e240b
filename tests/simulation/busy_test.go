package simulation

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
)

// Below its capacity, a semaphore serves every call, however few replicas make them. A busy replica
// needs little more than one transaction per call.
func TestBusy_ServesEveryCall(t *testing.T) {
	for _, replicas := range []int{1, 3} {
		t.Run(fmt.Sprint(replicas), func(t *testing.T) {
			s := api{slots: 100, period: 4 * time.Second}.mean(t, 1 /* run */, func(a *api) service {
				return a.serve(a.connect(replicas, apiRoundTrip), 0.7*a.capacity())
			})

			require.Equal(t, 1.0, s.served)
			if replicas == 1 {
				require.LessOrEqual(t, s.transactions, 1.3)
			}
		})
	}
}

// An overloaded semaphore uses most of its capacity. The limits are about 0.05 below the usual
// results, which vary without the overlay.
func TestBusy_Overloaded(t *testing.T) {
	for _, c := range []struct {
		slots, replicas int
		load, want      float64 // as shares of the capacity
	}{
		{2, 1, 1.5, 0.88},
		{2, 3, 1.5, 0.88},
		{20, 1, 1.5, 0.81},
		{100, 1, 1.5, 0.8},
		{100, 3, 1.5, 0.8},
		{100, 10, 1.5, 0.8},
		{100, 30, 1.2, 0.8},
		{300, 1, 1.5, 0.72},
	} {
		t.Run(fmt.Sprintf("%d slots, %d replicas", c.slots, c.replicas), func(t *testing.T) {
			s := api{slots: c.slots, period: 2 * time.Second}.mean(t, 2 /* runs */, func(a *api) service {
				return a.serve(a.connect(c.replicas, apiRoundTrip), c.load*a.capacity())
			})
			require.GreaterOrEqual(t, s.capacityUsed, c.want)
		})
	}
}

// A replica that is close to etcd and keeps the semaphore nearly full doesn't starve a distant one.
// Most runs serve all of the distant replica's calls, but a rare one fails up to a fifth.
func TestBusy_DistantReplica(t *testing.T) {
	s := api{slots: 100, period: 4 * time.Second}.mean(t, 8 /* runs */, func(a *api) service {
		near, far := a.connect(1, 4*time.Millisecond), a.connect(1, 30*time.Millisecond)

		var running sync.WaitGroup
		defer running.Wait()
		running.Go(func() { a.serve(near, a.capacity()) })
		return a.serve(far, 10 /* calls per second */)
	})
	require.GreaterOrEqual(t, s.served, 0.9)
}

// A fleet returns to its full rate after a replica has held every slot for a while and then closed.
// The others are all queued at that moment, and while the queue lasts, only its first client may
// take a free slot.
func TestBusy_AfterAStall(t *testing.T) {
	const roundTrip = time.Millisecond
	setup := api{slots: 100, period: time.Second, commitTime: apiRoundTrip - roundTrip}
	s := setup.mean(t, 2 /* runs */, func(a *api) service {
		replicas := a.connect(31, roundTrip)
		stalled := replicas[0]
		for range a.slots {
			require.True(a.t, stalled.Semaphore("api", a.slots).TryLock(a.t.Context(), "stalled").Held())
		}

		time.AfterFunc(apiWait/4, func() { stalled.Close() })
		return a.serve(replicas[1:], 1.2*a.capacity())
	})
	require.Greater(t, s.capacityUsed, 0.85)
}

// A call that times out on an overloaded semaphore doesn't blame etcd.
func TestBusy_TimeoutsAreDenials(t *testing.T) {
	s := api{slots: 100, wait: 100 * time.Millisecond, period: 2 * time.Second}.mean(t, 3 /* runs */, func(a *api) service {
		return a.serve(a.connect(1, apiRoundTrip), 1.5*a.capacity())
	})
	require.Less(t, s.served, 0.7)
	require.Zero(t, s.blamedEtcd)
}

// A batch that needs most of its limit is served to the end. No call is passed over while it still
// has time for a write.
func TestBusy_BatchUsesItsTime(t *testing.T) {
	setup := api{slots: 10, work: 10 * time.Millisecond, wait: 300 * time.Millisecond}
	s := setup.mean(t, 4 /* runs */, func(a *api) service {
		return a.fanOut(a.connect(1, 30*time.Millisecond)[0], 30 /* calls */)
	})
	require.Equal(t, 1.0, s.served)
}

// The backlog from a stall of etcd doesn't last, although its first waiter is always about to time
// out.
func TestBusy_AfterEtcdStalls(t *testing.T) {
	const stall, recovery = time.Second, 2 * time.Second
	setup := api{
		slots:      100,
		work:       200 * time.Millisecond,
		wait:       100 * time.Millisecond,
		commitTime: 15*time.Millisecond - apiRoundTrip,
		stalls:     true,
	}

	s := setup.mean(t, 2 /* runs */, func(a *api) service {
		replica := a.connect(1, apiRoundTrip)
		rate := 0.4 * a.capacity()

		before, after := a.newTraffic(do), a.newTraffic(do)
		defer before.finish()
		time.AfterFunc(time.Second, func() { a.links[0].Freeze(stall) })
		before.arrive(replica, rate, time.Second+stall+recovery)
		after.arrive(replica, rate, 2*time.Second)
		return after.finish()
	})
	require.GreaterOrEqual(t, s.served, 0.95)
}

// Calls with short work and a limit of a few writes keep being served, with or without enough slots
// for a burst.
func TestBusy_ShortLimits(t *testing.T) {
	for _, c := range []struct {
		slots int
		wait  time.Duration
		want  float64
	}{
		{8, 30 * time.Millisecond, 0.6},
		{16, 40 * time.Millisecond, 0.99},
		{20, 40 * time.Millisecond, 0.99},
	} {
		t.Run(fmt.Sprint(c.slots, " slots"), func(t *testing.T) {
			setup := api{slots: c.slots, work: 5 * time.Millisecond, wait: c.wait, period: 4 * time.Second}
			s := setup.mean(t, 3 /* runs */, func(a *api) service {
				return a.serve(a.connect(1, apiRoundTrip), 500 /* calls per second */)
			})
			require.GreaterOrEqual(t, s.served, c.want)
		})
	}
}

// Simultaneous calls get the free slots within a few writes, even if no call releases one.
func TestBusy_Burst(t *testing.T) {
	for _, c := range []struct {
		calls, slots int
		within       time.Duration
	}{
		{80, 200, 100 * time.Millisecond},
		{700, 1000, 200 * time.Millisecond},
	} {
		t.Run(fmt.Sprintf("%d calls, %d slots", c.calls, c.slots), func(t *testing.T) {
			s := api{slots: c.slots, work: time.Second, wait: c.within}.mean(t, 2 /* runs */, func(a *api) service {
				return a.fanOut(a.connect(1, apiRoundTrip)[0], c.calls)
			})
			require.Equal(t, 1.0, s.served)
		})
	}
}

// Try-locks don't take the slots that the waits in their own client need.
func TestBusy_TryLocksYield(t *testing.T) {
	setup := api{slots: 100, work: 200 * time.Millisecond, wait: 500 * time.Millisecond, period: 4 * time.Second}
	s := setup.mean(t, 2 /* runs */, func(a *api) service {
		replica := a.connect(1, apiRoundTrip)
		tries := a.newTraffic(tryDo)
		tries.running.Go(func() { tries.arrive(replica, a.capacity(), a.wait+a.period) })
		defer func() { require.Zero(a.t, tries.finish().blamedEtcd) }()

		return a.serve(replica, 0.7*a.capacity())
	})
	require.Equal(t, 1.0, s.served)
}

// Try-locks still run beside their own client's waits. At a light load they all do, and a worker
// pool whose backlog never ends doesn't shut them out.
func TestBusy_TryLocksStillRun(t *testing.T) {
	const duration = 4 * time.Second
	tryBeside := func(t *testing.T, slots int, startWaits func(*traffic, []locker.Client)) service {
		return api{slots: slots, work: 20 * time.Millisecond}.mean(t, 2 /* runs */, func(a *api) service {
			replica := a.connect(1, apiRoundTrip)
			waits, tries := a.newTraffic(do), a.newTraffic(tryDo)
			defer waits.finish()

			startWaits(waits, replica)
			tries.arrive(replica, 20 /* calls per second */, duration)
			return tries.finish()
		})
	}

	t.Run("at a light load", func(t *testing.T) {
		s := tryBeside(t, 10 /* slots */, func(waits *traffic, replica []locker.Client) {
			waits.running.Go(func() { waits.arrive(replica, 0.1*waits.capacity(), duration) })
		})
		require.Equal(t, 1.0, s.served)
	})
	t.Run("beside a pool", func(t *testing.T) {
		s := tryBeside(t, 10 /* slots */, func(waits *traffic, replica []locker.Client) {
			until := time.Now().Add(duration)
			for range 20 {
				waits.running.Go(func() {
					for time.Now().Before(until) {
						waits.call(replica[0])
					}
				})
			}
		})
		require.GreaterOrEqual(t, s.served, 0.3)
	})
}

// Try-locks beside a large backlog finish before their deadline.
func TestBusy_TryLocksBesideABurst(t *testing.T) {
	s := api{slots: 1000, work: time.Second}.mean(t, 2 /* runs */, func(a *api) service {
		replica := a.connect(1, apiRoundTrip)[0]
		for range a.slots / 2 {
			require.True(a.t, replica.Semaphore("api", a.slots).TryLock(a.t.Context(), "held").Held())
		}

		waits, tries := a.newTraffic(do), a.newTraffic(tryDo)
		defer waits.finish()
		waits.burst(replica, 200 /* calls */)
		synctest.Wait()
		tries.burst(replica.WaitAtMost(250*time.Millisecond), 200 /* calls */)
		return tries.finish()
	})
	require.Zero(t, s.blamedEtcd)
}

// A try-lock that keeps losing races to a closer replica gives up before its context's deadline.
func TestBusy_DistantTryLock(t *testing.T) {
	s := api{slots: 100, period: 4 * time.Second}.mean(t, 1 /* run */, func(a *api) service {
		near, far := a.connect(1, 4*time.Millisecond), a.connect(1, 60*time.Millisecond)

		waits, tries := a.newTraffic(do), a.newTraffic(tryDo)
		waits.running.Go(func() { waits.arrive(near, 0.9*a.capacity(), a.period) })
		defer waits.finish()
		tries.arrive(far, 15 /* calls per second */, a.period)
		return tries.finish()
	})
	require.Zero(t, s.blamedEtcd)
}
