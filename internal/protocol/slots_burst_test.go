package protocol

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// burstSlots is the size of the semaphore in this file.
const burstSlots = 32

// startBurst starts n waits at the same moment, each with its own value.
func (c *client) startBurst(n int) (waiters []*waiter) {
	for i := range n {
		waiters = append(waiters, c.startCall(slotQueue, func(ctx context.Context) (*holds.Hold, holds.Obstacle, error) {
			return c.LockWaitSlot(ctx, slotQueue, fmt.Sprint("call ", i), burstSlots)
		}))
		synctest.Wait()
	}
	return waiters
}

// readsSlots matches a read of all the slots.
var readsSlots = reads(keys.Slots(slotQueue))

// mustServe asserts that all the calls get a slot soon, and then releases the slots.
func mustServe(waiters []*waiter) {
	for _, w := range waiters {
		w.mustHave()
	}
	for _, w := range waiters {
		w.mustHaveAndRelease()
	}
}

// countSlots returns how many slots are in this state in the client.
func (c *client) countSlots(state holds.State) (n int) {
	for slot := range burstSlots {
		if c.names.Status(keys.Slot(slotQueue, slot)).State == state {
			n++
		}
	}
	return n
}

// A burst tries a quarter of the free slots besides the agent's own. Once few are free, the backlog
// that remains costs no more reads.
func TestBurst(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClient("a")
		waiters := a.startBurst(burstSlots)

		largest := 0
		for began := time.Now(); a.countSlots(holds.Held) < burstSlots; synctest.Wait() {
			require.Less(t, time.Since(began), 4*soon)
			largest = max(largest, a.countSlots(holds.Reserved)-1)
			time.Sleep(latency / 4)
		}
		require.Equal(t, (burstSlots-1)/4, largest, "the first call is under way before the others arrive")

		sent := takeTxns(a)
		require.LessOrEqual(t, len(slices.DeleteFunc(sent, func(t *pb.TxnRequest) bool { return !readsSlots(t) })), 4)

		mustServe(waiters)
		a.mustBeIdle()
	})
}

// The last quarter of all slots goes one at a time.
func TestBurst_LastQuarter(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClient("a")
		for range burstSlots*3/4 - 1 { // and the first call takes one
			a.mustSlot(burstSlots)
		}

		a.startBurst(burstSlots)
		for range 20 {
			require.LessOrEqual(t, a.countSlots(holds.Reserved), 1)
			time.Sleep(latency)
		}
	})
}

// A few waiters are served without a read.
func TestBurst_TooSmall(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClient("a")
		mustServe(a.startBurst(minBurst + 1)) // the first is under way before the others arrive
		require.False(t, slices.ContainsFunc(takeTxns(a), readOnly))
	})
}

// While the agent reads the slots, a release still rewrites its slot for a waiter, and a try-lock
// still acquires one without a read of its own.
func TestBurst_DuringTheRead(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClient("a")
		reads := a.holdAll(readsSlots)
		waiters := a.startBurst(10)
		<-reads[0].arrived

		etcd.takeCommits()
		require.NoError(t, a.Unlock(waiters[0].mustHave()))
		require.Equal(t, []string{"put s/.slots/#0=call 2"}, etcd.takeCommits())

		require.NoError(t, a.Unlock(a.mustSlot(burstSlots))) // a read would be held back
		passAll(reads)
		mustServe(waiters[1:])
	})
}

// A queued client comes first, whether it joins before or after a burst's read.
func TestBurst_AnotherClientIsQueued(t *testing.T) {
	for name, heldBack := range map[string]matcher{"before": anyTxn, "after": writes} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, etcd *server) {
				a, b := etcd.newClient("a"), etcd.newClient("b")
				h := b.mustSlot(1)

				held := a.holdAll(func(t *pb.TxnRequest) bool {
					isBurst := a.names.Counts.Held.Load() > 0 // the first call has its slot
					return isBurst && heldBack(t)
				})
				waiters := a.startBurst(10)
				<-held[0].arrived

				queued := b.startSlot(1)
				etcd.takeCommits()
				passAll(held)
				time.Sleep(2 * soon)
				require.Equal(t, []string{"put s/.slots queue=32 call 1"}, etcd.takeCommits())

				require.NoError(t, b.Unlock(h))
				require.Equal(t, h.Name, queued.mustHave().Name)
				mustServe(waiters)
			})
		})
	}
}

// However one of a burst's attempts ends, every call gets one slot, and nothing is left behind.
func TestBurst_AttemptFails(t *testing.T) {
	for name, end := range map[string]func(*heldRequest){
		"rejected":      func(r *heldRequest) { r.reject(rpctypes.ErrGRPCPermissionDenied) },
		"response lost": (*heldRequest).deliver,
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, etcd *server) {
				a := etcd.newClient("a")
				attempt := a.hold(putsValue("call 3"))
				waiters := a.startBurst(10)

				<-attempt.arrived
				end(attempt)
				time.Sleep(soon)
				require.Equal(t, len(waiters), etcd.keyCount())

				mustServe(waiters)
				a.mustBeIdle()
			})
		})
	}
}

// Whenever the calls of a burst give up, nothing is left in etcd once the last one has returned.
func TestBurst_GivesUp(t *testing.T) {
	for after := time.Duration(0); after < 12*latency; after += latency / 2 {
		run(t, func(t *testing.T, etcd *server) {
			a := etcd.newClient("a")
			waiters := a.startBurst(20)
			time.Sleep(after)

			for _, w := range waiters {
				w.giveUp()
			}
			served := 0
			for _, w := range waiters {
				<-w.done
				require.False(t, w.denied, "slots are free")
				if w.err == nil {
					served++
				}
			}

			for range 4 { // a request that is still in flight could create a key
				require.Equal(t, served, etcd.keyCount(), "after %v", after)
				time.Sleep(latency)
			}
		})
	}
}

// That holds if their client closes too, even if the process exits as soon as they have returned.
func TestBurst_ClientCloses(t *testing.T) {
	for after := latency / 2; after < 12*latency; after += latency / 2 {
		run(t, func(t *testing.T, etcd *server) {
			a := etcd.newClient("a")
			a.rejectRevocations.Store(true) // a revocation would hide what is left
			waiters := a.startBurst(20)
			time.Sleep(after)
			synctest.Wait()

			go a.Close()
			served := 0
			for _, w := range waiters {
				<-w.done
				if w.err == nil {
					served++
				}
			}
			a.link.Crash()

			time.Sleep(soon)
			require.LessOrEqual(t, etcd.keyCount(), served, "after %v", after)
		})
	}
}

// A try-lock leaves the free slots to the waiters in its client. It asks etcd first, because they
// may be waiting for an outage to end.
func TestBacklog_TryLockYields(t *testing.T) {
	const slots = 4
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClient("a")
		for range slots - 1 {
			a.mustSlot(slots)
		}

		// The first waiter can't use the last slot, so the agent doesn't reserve it.
		joins := a.holdAll(puts(slotQueue + keys.QueueInfix))
		a.startSlotAs("first", slots-1)
		a.startSlotAs("second", slots)
		<-joins[0].arrived

		h, err := a.LockSlot(t.Context(), slotQueue, "impatient", slots)
		require.NoError(t, err)
		require.Nil(t, h)

		a.link.Freeze(ttl / 3)
		_, err = a.LockSlot(t.Context(), slotQueue, "impatient", slots)
		require.ErrorIs(t, err, errNoAnswer)
		passAll(joins)
	})
}

// A backlog that found too few free slots doesn't keep the next one from bursting.
func TestBurst_AfterACrowdedOne(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a, b := etcd.newClient("a"), etcd.newClient("b")
		for range burstSlots - 2 {
			b.mustSlot(burstSlots)
		}

		waiters := a.startBurst(10)
		time.Sleep(2 * soon)
		for _, w := range waiters {
			w.giveUp()
			<-w.done
		}
		require.NoError(t, b.Close())
		time.Sleep(soon) // the agent is still watching

		takeTxns(a)
		waiters = a.startBurst(10)
		time.Sleep(2 * soon)
		require.True(t, slices.ContainsFunc(takeTxns(a), readsSlots))
		mustServe(waiters)
	})
}

// An attempt that finds no waiter to claim leaves its slot free.
func TestBurst_NoWaiterForASlot(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClient("a")
		reads := a.holdAll(readsSlots)
		waiters := a.startBurst(10)
		<-reads[0].arrived

		for _, w := range waiters[2:] {
			w.giveUp()
			<-w.done
		}
		passAll(reads)
		mustServe(waiters[:2])
		require.Zero(t, a.countSlots(holds.Reserved))
	})
}
