package shard

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// group returns replicas with the given partition counts, which joined at revisions 1, 2, 3 and so
// on.
func group(counts ...int) (replicas []keys.Replica) {
	for i, count := range counts {
		replicas = append(replicas, keys.Replica{Joined: int64(i + 1), Partitions: count})
	}
	return replicas
}

// span returns the partitions from first to last, inclusive.
func span(first, last int) (partitions []int) {
	for p := first; p <= last; p++ {
		partitions = append(partitions, p)
	}
	return partitions
}

// view returns a View in which the locked partitions were acquired in the order given.
func view(replicas []keys.Replica, locked, workers []int) View {
	v := View{Replicas: replicas, Tokens: map[int]int64{}, Workers: workers}
	for i, partition := range locked {
		v.Tokens[partition] = int64(100 + i)
	}
	return v
}

// acquiring returns v with a lock request in flight.
func acquiring(v View) View {
	v.Acquiring = true
	return v
}

// paused returns v with an additional worker, which is paused.
func paused(partition int, v View) View {
	v.Workers = append(v.Workers, partition)
	v.Paused = map[int]bool{partition: true}
	return v
}

// healthy returns v with a worker that has been running for a while.
func healthy(v View) View {
	v.Healthy = true
	return v
}

// Each case follows one replica through a series of decisions. The times are literals, so that
// changing a delay that other versions rely on fails the test.
func TestDecide(t *testing.T) {
	const (
		s   = time.Second
		ttl = 15 * time.Second
	)

	idle := Decision{}
	wait := Decision{Recheck: true}
	start := func(partitions ...int) Decision { return Decision{Start: partitions, Recheck: true} }
	stop := func(partitions ...int) Decision { return Decision{Stop: partitions} }

	type step struct {
		at   time.Duration // since the replica joined
		view View
		want Decision
	}

	four := group(16, 16, 16, 16)

	for _, test := range []struct {
		name       string
		joined     int64
		partitions int
		steps      []step
	}{
		{"a new group waits for three seconds", 1, 5, []step{
			{0, view(group(5, 5), nil, nil), wait},
			{3*s - 1, view(group(5, 5), nil, nil), wait},
			{3 * s, view(group(5, 5), nil, nil), start(0, 1, 2)},
			{4 * s, view(group(5, 5), span(0, 4), span(0, 2)), idle},
		}},
		{"joining and leaving restart the wait", 1, 4, []step{
			{0, view(group(4), nil, nil), wait},
			{2 * s, view(group(4, 4, 4), nil, nil), wait},
			{4 * s, view(group(4, 4), nil, nil), wait},
			{7*s - 1, view(group(4, 4), nil, nil), wait},
			{7 * s, view(group(4, 4), nil, nil), start(0, 1)},
		}},
		{"replacing a replica restarts the wait", 1, 4, []step{
			{0, view(group(4, 4), nil, nil), wait},
			{2 * s, view(slices.Delete(group(4, 4, 4), 1, 2), nil, nil), wait},
			{3 * s, view(slices.Delete(group(4, 4, 4), 1, 2), nil, nil), wait},
		}},
		{"a new group waits for at most 15 s", 1, 4, []step{
			{14 * s, view(group(4, 4), nil, nil), wait},
			{15*s - 1, view(group(4, 4), nil, nil), wait},
			{15 * s, view(group(4, 4), nil, nil), start(0, 1)},
		}},
		{"a running group starts free partitions immediately", 2, 4, []step{
			{0, view(group(4, 4), span(0, 2), nil), start(3)},
		}},
		{"each replica starts at its own offset", 3, 16, []step{
			{0, view(four, nil, nil), wait},
			{3 * s, view(four, nil, nil), start(8, 9, 10, 11)},
		}},
		{"the offset wraps around", 4, 16, []step{
			{0, view(four, span(0, 11), nil), start(15, 12, 13, 14)},
		}},
		{"an extra replica stands by", 3, 2, []step{
			{0, view(group(2, 2, 2), []int{0}, nil), wait},
			{3 * s, view(group(2, 2, 2), span(0, 1), nil), idle},
		}},
		{"a worker without a lock still occupies its partition", 1, 3, []step{
			{0, view(group(3), []int{0}, span(0, 1)), start(2)},
		}},
		{"a replica without a membership key does nothing", 3, 4, []step{
			{0, view(group(4, 4), []int{0}, []int{0}), idle},
			{time.Minute, view(group(4, 4), []int{0}, []int{0}), idle},
		}},

		{"the newest partitions are given up once membership is stable", 1, 4, []step{
			{0, view(group(4, 4), []int{3, 0, 1, 2}, span(0, 3)), wait},
			{3*s - 1, view(group(4, 4), []int{3, 0, 1, 2}, span(0, 3)), wait},
			{3 * s, view(group(4, 4), []int{3, 0, 1, 2}, span(0, 3)), stop(2, 1)},
		}},
		{"a worker without a lock is stopped first", 1, 4, []step{
			{0, view(group(4, 4), []int{0, 2, 3}, span(0, 3)), wait},
			{3 * s, view(group(4, 4), []int{0, 2, 3}, span(0, 3)), stop(1, 3)},
		}},
		{"a paused worker is not stopped, even while another replica has its lock", 1, 4, []step{
			{0, paused(3, view(group(4, 4), span(0, 3), span(0, 2))), wait},
			{3 * s, paused(3, view(group(4, 4), span(0, 3), span(0, 2))), stop(2)},
		}},
		{"only a healthy replica replaces a paused worker", 1, 4, []step{
			{0, paused(1, view(group(4, 4), []int{0, 2}, []int{0})), wait},
			{0, healthy(paused(1, view(group(4, 4), []int{0, 2}, []int{0}))), start(3)},
		}},

		{"partitions that stay free for a second are taken over", 1, 16, []step{
			{0, view(four, span(0, 7), span(0, 3)), wait},
			{s - 1, view(four, span(0, 7), span(0, 3)), wait},
			{s, view(four, span(0, 7), span(0, 3)), start(8, 9, 10, 11, 12)},
		}},
		{"a takeover starts at least the replica's share", 1, 16, []step{
			{0, view(four, span(0, 11), nil), start(12, 13, 14, 15)},
			{s, view(four, span(0, 11), nil), start(12, 13, 14, 15)},
		}},
		{"progress by other replicas postpones a takeover", 1, 16, []step{
			{0, view(four, span(0, 7), span(0, 3)), wait},
			{s, view(four, span(0, 11), span(0, 3)), wait},
			{2 * s, view(four, span(0, 11), span(0, 3)), start(12, 13, 14)},
		}},
		{"a partition that is freed as this replica takes another waits a second", 1, 4, []step{
			{0, view(group(4, 4), []int{0, 1, 3}, span(0, 1)), wait},
			{s, view(group(4, 4), []int{0, 1, 3}, span(0, 1)), start(2)},
			{s, view(group(4, 4), span(0, 2), span(0, 2)), wait},
			{2*s - 1, view(group(4, 4), span(0, 2), span(0, 2)), wait},
			{2 * s, view(group(4, 4), span(0, 2), span(0, 2)), start(3)},
		}},
		{"a partition that is freed as another replica takes one waits a second", 1, 4, []step{
			{0, view(group(4, 4), []int{0, 1, 3}, span(0, 1)), wait},
			{s / 2, view(group(4, 4), span(0, 2), span(0, 1)), wait},
			{s/2 + s - 1, view(group(4, 4), span(0, 2), span(0, 1)), wait},
			{s/2 + s, view(group(4, 4), span(0, 2), span(0, 1)), start(3)},
		}},
		{"a lock request in flight postpones a takeover", 1, 16, []step{
			{0, view(four, span(0, 11), span(0, 3)), wait},
			{s, acquiring(view(four, span(0, 11), span(0, 3))), wait},
			{2*s - 1, view(four, span(0, 11), span(0, 3)), wait},
			{2 * s, view(four, span(0, 11), span(0, 3)), start(12, 13, 14)},
		}},
		{"partitions that were taken over are kept for two TTLs", 1, 4, []step{
			{0, view(group(4, 4), span(0, 1), span(0, 1)), wait},
			{s, view(group(4, 4), span(0, 1), span(0, 1)), start(2, 3)},
			{s + 2*ttl - 1, view(group(4, 4), span(0, 3), span(0, 3)), wait},
			{s + 2*ttl, view(group(4, 4), span(0, 3), span(0, 3)), stop(3, 2)},
		}},
		{"each takeover has its own two TTLs", 1, 4, []step{
			{0, view(group(4, 4), []int{0, 1, 3}, span(0, 1)), wait},
			{s, view(group(4, 4), []int{0, 1, 3}, span(0, 1)), start(2)},
			{2 * s, view(group(4, 4), span(0, 3), span(0, 2)), wait},
			{9 * s, view(group(4, 4), span(0, 2), span(0, 2)), wait},
			{10 * s, view(group(4, 4), span(0, 2), span(0, 2)), start(3)},
			{s + 2*ttl, view(group(4, 4), span(0, 3), span(0, 3)), Decision{Stop: []int{2}, Recheck: true}},
			{10*s + 2*ttl, view(group(4, 4), span(0, 3), []int{0, 1, 3}), stop(3)},
		}},
		{"a takeover doesn't delay a new replica's share", 1, 4, []step{
			{0, view(group(4, 4), span(0, 2), span(0, 2)), wait},
			{s, view(group(4, 4), span(0, 2), span(0, 2)), start(3)},
			{3 * s, view(group(4, 4), span(0, 3), span(0, 3)), Decision{Stop: []int{2}, Recheck: true}},
		}},
		{"a membership change cuts the two TTLs short", 1, 6, []step{
			{0, view(group(6, 6, 6), span(0, 3), span(0, 1)), wait},
			{s, view(group(6, 6, 6), span(0, 3), span(0, 1)), start(4, 5)},
			{2 * s, view(group(6, 6), span(0, 5), []int{0, 1, 4, 5}), wait},
			{5 * s, view(group(6, 6), span(0, 5), []int{0, 1, 4, 5}), stop(5)},
		}},
	} {
		t.Run(test.name, func(t *testing.T) {
			began := time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)
			b := New(began, test.joined, test.partitions, ttl)

			for _, step := range test.steps {
				workers := slices.Clone(step.view.Workers)
				before := b
				keptUntil := maps.Clone(b.keptUntil)
				var got Decision
				b, got = b.Decide(began.Add(step.at), step.view)

				require.Equal(t, step.want, got, "at %v", step.at)
				require.Equal(t, workers, step.view.Workers, "Decide modified its input")
				require.Equal(t, keptUntil, before.keptUntil, "Decide modified its receiver")
			}
		})
	}
}
