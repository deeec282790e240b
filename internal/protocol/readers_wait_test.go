package protocol

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A joinScene is a read-write lock that a writer holds. Its queue has a reader, then another
// writer, and then the joiner, a client with three readers. The last of those is the one to be
// woken, and the first one gets the door.
type joinScene struct {
	reader, writer, joiner *client
	read, write            *waiter
	joining                []*waiter
	release                func() // makes the holder release the lock
}

func newJoinScene(etcd *server) joinScene {
	holder := etcd.newClient("holder")
	held := holder.startWrite().mustHave()

	s := joinScene{
		reader:  etcd.newClient("reader"),
		writer:  etcd.newClient("writer"),
		joiner:  etcd.newClient("joiner"),
		release: func() { assert.NoError(etcd.t, holder.Unlock(held)) },
	}
	s.read = s.reader.startRead()
	s.write = s.writer.startWrite()
	for range 3 {
		s.joining = append(s.joining, s.joiner.startRead())
	}
	return s
}

// mustServeAndCount asserts that these calls, which are all of the client's successful ones, get
// the lock. It releases them, and checks the client's metrics.
func (c *client) mustServeAndCount(calls []*waiter) {
	c.t.Helper()
	for _, w := range calls {
		w.mustHaveAndRelease()
	}

	counts := &c.names.Counts
	require.EqualValues(c.t, len(calls), counts.Acquired.Load())
	require.EqualValues(c.t, len(calls), counts.Released.Load())
	require.Zero(c.t, counts.Waiting.Load())
}

// Queued readers join the first one, even from behind a writer. That writer waits for them too.
func TestJoin(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		s := newJoinScene(etcd)
		s.release()
		joined := s.joining[0].mustHave()
		contended := s.joiner.Contended(joined)

		s.read.mustHaveAndRelease()
		time.Sleep(soon)
		s.write.mustWait()
		require.True(t, syncutil.Closed(contended))

		s.joiner.mustServeAndCount(s.joining)
		written := s.write.mustHave()
		require.Greater(t, written.Token, joined.Token)

		contended = s.writer.Contended(written)
		time.Sleep(soon)
		require.False(t, syncutil.Closed(contended), "the joiner should have left the queue")
	})
}

// An attempt that comes too late, or fails, costs the readers nothing, however long they have
// waited: they still precede a later writer.
func TestJoin_KeepsItsPlace(t *testing.T) {
	for name, rejection := range map[string]error{"late": nil, "rejected": rpctypes.ErrGRPCNoSpace} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, etcd *server) {
				s := newJoinScene(etcd)
				later := etcd.newClient("later").startWrite()
				time.Sleep(20 * timeout)

				attempts := s.joiner.holdAll(puts(readersOfS))
				first := attempts[0]
				if rejection != nil {
					first.reject(rejection)
					attempts = attempts[1:]
				}
				s.release()
				<-first.arrived
				s.read.mustHaveAndRelease()
				s.write.mustHave()

				passAll(attempts)
				time.Sleep(20 * timeout)
				s.joining[0].mustWait()

				s.write.mustHaveAndRelease()
				s.joiner.mustServeAndCount(s.joining)
				later.mustHaveAndRelease()
				require.Zero(t, etcd.keyCount())
			})
		})
	}
}

// A reader whose attempt has failed tries again when the next reader gets the door.
func TestJoin_NextReader(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		s := newJoinScene(etcd)
		etcd.newClient("later").startWrite()
		last := etcd.newClient("last")
		lastRead := last.startRead()

		last.hold(puts(readersOfS)).reject(rpctypes.ErrGRPCNoSpace)
		s.joiner.hold(puts(readersOfS)).reject(rpctypes.ErrGRPCNoSpace)
		s.release()
		s.read.mustHaveAndRelease()
		lastRead.mustWait()

		s.write.mustHaveAndRelease()
		lastRead.mustHave()
	})
}

// Whenever something interrupts an attempt, no key remains, and only the callers' locks count.
func TestJoin_Disturbed(t *testing.T) {
	for name, test := range map[string]struct {
		disturb func(*server, joinScene)
		reads   int // how many of the joiner's readers must still succeed

		// A lock that ends as it begins is counted, although its caller gets an error.
		endsLocks bool
	}{
		"nothing":        {disturb: func(*server, joinScene) {}, reads: 3},
		"first gives up": {disturb: func(_ *server, s joinScene) { s.joining[0].giveUp() }, reads: 2},
		"woken gives up": {disturb: func(_ *server, s joinScene) { s.joining[2].giveUp() }, reads: 2},
		"all give up": {disturb: func(_ *server, s joinScene) {
			for _, w := range s.joining {
				w.giveUp()
			}
		}},
		"door arrives":       {disturb: func(_ *server, s joinScene) { s.write.giveUp() }, reads: 3},
		"reader key changes": {disturb: func(_ *server, s joinScene) { s.joiner.readerID.Add(1) }, reads: 3},
		"lease is lost": {
			disturb:   func(etcd *server, s joinScene) { etcd.revoke(s.joiner.lease()) },
			reads:     3,
			endsLocks: true,
		},
		"Close": {
			disturb: func(etcd *server, s joinScene) {
				began := time.Now()
				require.NoError(etcd.t, s.joiner.Close())
				require.Less(etcd.t, time.Since(began), 2*soon)
			},
			endsLocks: true,
		},
		"client's context is canceled": {
			disturb: func(_ *server, s joinScene) {
				s.joiner.closeOnce.Do(func() { s.joiner.beginClosing(false /* onlyForCallbacks */) })
			},
			endsLocks: true,
		},
	} {
		t.Run(name, func(t *testing.T) {
			// The release, the attempt and leaving the queue take about five round trips.
			for after := time.Duration(0); after < 15*latency; after += latency / 2 {
				run(t, func(t *testing.T, etcd *server) {
					s := newJoinScene(etcd)
					var running sync.WaitGroup
					running.Go(s.release)
					for _, w := range append([]*waiter{s.read, s.write}, s.joining...) {
						running.Go(w.useBriefly)
					}

					time.Sleep(after)
					test.disturb(etcd, s)
					running.Wait()
					time.Sleep(ttl / 2) // for the janitor
					require.Zero(t, etcd.keyCount(), "after %v: %s", after, etcd.explain("s"))

					reads := 0
					for _, w := range s.joining {
						if w.hold != nil {
							reads++
						}
					}
					require.GreaterOrEqual(t, reads, test.reads, "after %v", after)

					counts := &s.joiner.names.Counts
					require.Zero(t, counts.Held.Load(), "after %v", after)
					require.Zero(t, counts.Waiting.Load(), "after %v", after)
					require.Zero(t, counts.Queued.Load(), "after %v", after)
					if !test.endsLocks {
						require.EqualValues(t, reads, counts.Acquired.Load(), "after %v", after)
					}
				})
			}
		})
	}
}

// useBriefly waits for the call to return, and soon releases any lock that it got.
func (w *waiter) useBriefly() {
	<-w.done
	if w.hold != nil {
		time.Sleep(soon)
		w.client.Unlock(w.hold) // fails if a test has ended the lock
	}
}

// The door arrives while the woken reader's attempt hangs, and that reader then gives up. It passes
// the door on to the client's other readers.
func TestJoin_DoorArrivesDuringAHungAttempt(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		s := newJoinScene(etcd)
		for i := 1; i < len(s.joining); i++ { // make the first reader the most patient one
			s.joining[i].giveUp()
			s.joining[i] = s.joiner.startReadWithin(time.Hour)
		}
		later := etcd.newClient("later").startWrite()
		attempts := s.joiner.holdAll(puts(readersOfS))
		s.release()
		s.read.mustHaveAndRelease()
		s.write.mustHaveAndRelease()
		time.Sleep(soon)

		s.joining[0].giveUp()
		time.Sleep(soon)
		passAll(attempts)

		s.joiner.mustServeAndCount(s.joining[1:])
		later.mustHaveAndRelease()
		require.Zero(t, etcd.keyCount())
	})
}

// The queue entry has the value of a reader that has left, and a later reader has that value too.
// The door arrives while the woken reader is trying to join, and no one gets two read locks.
func TestJoin_EntryIsForAnotherReader(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		held := etcd.newClient("holder").startWrite()
		read, write := etcd.newClient("reader").startRead(), etcd.newClient("writer").startWrite()

		joiner := etcd.newClient("joiner")
		var calls []*waiter
		for i, value := range []string{"b", "a", "b"} {
			calls = append(calls, joiner.startCall("s", func(ctx context.Context) (*holds.Hold, holds.Obstacle, error) {
				ctx, cancel := context.WithTimeout(ctx, time.Hour>>i) // the oldest is the one to be woken
				defer cancel()
				return joiner.LockWaitRW(ctx, "s", value, asReader)
			}))
			time.Sleep(soon)
		}
		calls[0].giveUp()

		attempts := joiner.holdAll(puts(readersOfS))
		for _, w := range []*waiter{held, read, write} {
			w.mustHaveAndRelease()
		}
		time.Sleep(soon)
		passAll(attempts)

		joiner.mustServeAndCount(calls[1:])
		require.Zero(t, etcd.keyCount())
	})
}

// Blocked readers that work briefly, and then exit without Close, leave no key.
func TestJoin_ExitWithoutClose(t *testing.T) {
	for _, work := range []time.Duration{0, 5 * time.Millisecond} {
		run(t, func(t *testing.T, etcd *server) {
			held := etcd.newClient("holder").startWrite()

			var running sync.WaitGroup
			for i := range 10 {
				c := etcd.newClientAt(fmt.Sprint(i), 3*time.Millisecond)
				w := c.startRead()
				running.Go(func() {
					<-w.done
					assert.NoError(t, w.err)
					time.Sleep(work)
					assert.NoError(t, c.Unlock(w.hold))
					c.link.Crash()
				})
			}

			held.mustHaveAndRelease()
			running.Wait()
			time.Sleep(soon)
			require.Zero(t, etcd.keyCount(), "with %v of work: %s", work, etcd.explain("s"))
		})
	}
}

// Only a client's last reader waits for the client to leave the door's queue.
func TestJoin_OnlyTheLastReaderWaits(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		s := newJoinScene(etcd)
		leaving := s.joiner.holdAll(deletes(keys.Door("s") + keys.QueueInfix))
		s.release()
		first := s.joining[0].mustHave()
		s.joining[1].mustHave()

		began := time.Now()
		require.NoError(t, s.joiner.Unlock(first))
		require.Zero(t, time.Since(began))
		passAll(leaving)
	})
}

// Only a client that is queued for a reader, behind another client, follows the door.
func TestJoin_WhoFollowsTheDoor(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		s := newJoinScene(etcd)
		require.Equal(t, 3, s.reader.Stats().Watches, "its entry, the door and the queue")
		require.Equal(t, 2, s.writer.Stats().Watches, "its entry and its predecessor")
		require.Equal(t, 3, s.joiner.Stats().Watches, "its entry, its predecessor and the door")

		s.joiner.followMu.Lock()
		defer s.joiner.followMu.Unlock()
		require.Contains(t, s.joiner.sources, keys.Door("s"))
	})
}

// Once a reader has joined another, it sends no more messages than one that never had to wait.
func TestJoin_CostsAfterward(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		s := newJoinScene(etcd)
		s.write.giveUp()
		s.release()
		s.joining[0].mustHave()
		unblocked := etcd.newClient("unblocked")
		require.NoError(t, unblocked.Unlock(unblocked.mustRead())) // a former holder sweeps its lease
		unblocked.mustRead()

		time.Sleep(ttl) // for the agent to retire, and the janitor to watch the reader keys
		require.Equal(t, unblocked.Stats().Watches, s.joiner.Stats().Watches)

		unblocked.takeSent()
		s.joiner.takeSent()
		time.Sleep(6 * ttl)
		require.LessOrEqual(t, len(s.joiner.takeSent()), len(unblocked.takeSent()))
	})
}

// startReadWithin is like startRead for a call with a time limit.
func (c *client) startReadWithin(limit time.Duration) *waiter {
	w := c.startCall("s", func(ctx context.Context) (*holds.Hold, holds.Obstacle, error) {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		return c.LockWaitRW(ctx, "s", c.name, asReader)
	})
	time.Sleep(soon)
	return w
}

// A reader that is about to time out doesn't keep one without a limit from joining, whether it
// arrived before that one or after.
func TestJoin_BesideAHurriedReader(t *testing.T) {
	for _, hurriedFirst := range []bool{true, false} {
		run(t, func(t *testing.T, etcd *server) {
			holder := etcd.newClient("holder")
			held := holder.startWrite().mustHave()
			etcd.newClient("reader").startRead()
			etcd.newClient("writer").startWrite()

			joiner := etcd.newClient("joiner")
			var patient *waiter
			if !hurriedFirst {
				patient = joiner.startRead()
			}
			deadline := time.Now().Add(time.Second)
			joiner.startReadWithin(time.Second)
			if hurriedFirst {
				patient = joiner.startRead()
			}

			// That leaves time for the release and the wake-up, but not for the attempt.
			time.Sleep(time.Until(deadline) - 5*latency)
			require.NoError(t, holder.Unlock(held))
			patient.mustHave()
		})
	}
}

// A reader with more time left arrives while another is awake, and is woken too. Each gets exactly
// one read lock, whether or not their attempt precedes the next writer.
func TestJoin_TwoReadersAwake(t *testing.T) {
	for _, inTime := range []bool{true, false} {
		run(t, func(t *testing.T, etcd *server) {
			held := etcd.newClient("holder").startWrite()
			reader, joiner := etcd.newClient("reader"), etcd.newClient("joiner")
			read, write := reader.startRead(), etcd.newClient("writer").startWrite()
			calls := []*waiter{joiner.startReadWithin(time.Minute), joiner.startReadWithin(time.Hour)}

			// The last reader has found the writer, but queues only after the first wake-up.
			yielding := joiner.holdAll(deletes(readersOfS))
			calls = append(calls, joiner.startRead())
			attempts := joiner.holdAll(puts(readersOfS))
			handoff := reader.holdAll(puts(keys.Door("s")))
			held.mustHaveAndRelease()
			time.Sleep(soon)
			passAll(yielding)
			time.Sleep(soon)
			joiner.names.WakeReader(keys.Door("s")) // as when another reader gets the door
			time.Sleep(soon)

			if inTime {
				passAll(attempts)
				joiner.mustServeAndCount(calls)
				passAll(handoff)
				read.mustHaveAndRelease()
				write.mustHaveAndRelease()
			} else {
				passAll(handoff)
				read.mustHaveAndRelease()
				write.mustHave()
				passAll(attempts)
				time.Sleep(soon)
				write.mustHaveAndRelease()
				joiner.mustServeAndCount(calls)
			}
			require.Zero(t, etcd.keyCount())
		})
	}
}
