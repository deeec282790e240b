package shard

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// lineOf returns a Line with the given partition counts, from front to back.
func lineOf(counts ...int) (l Line) {
	for _, r := range group(counts...) {
		l = append(l, keys.Count{Revision: 100 + r.Joined, Replica: r})
	}
	return l
}

// Every replica derives the same line from the keys, even if two have the same revision.
func TestNewLine(t *testing.T) {
	want := lineOf(16, 12, 16, 12)
	want[2].Revision = want[1].Revision
	require.Equal(t, want, NewLine(slices.Clone(want)))

	reversed := slices.Clone(want)
	slices.Reverse(reversed)
	require.Equal(t, want, NewLine(reversed))
}

func TestLine_Split(t *testing.T) {
	for _, test := range []struct {
		counts  []int
		working int
	}{
		{nil, 0},
		{[]int{12, 12}, 2},
		{[]int{12, 16, 16}, 1},
		{[]int{16, 16, 12, 16}, 2}, // the last one has the count in use, but is behind another
	} {
		l := lineOf(test.counts...)
		working, standby := l.Split()
		require.Len(t, working, test.working, "%v", test.counts)
		require.Equal(t, l, slices.Concat(working, standby), "%v", test.counts)
	}
}

func TestVote_MustYield(t *testing.T) {
	const (
		ttl         = 15 * time.Second
		established = ttl + settleDelay
	)

	for what, test := range map[string]struct {
		counts []int
		age    time.Duration // for how long the replicas have seen the line
		yield  []int         // the places of the replicas that must yield
	}{
		"all agree":                     {[]int{12, 12}, established, nil},
		"a tie":                         {[]int{16, 12, 12, 16}, established, []int{1, 2}},
		"a tie in order":                {[]int{12, 12, 16, 16}, established, nil},
		"a majority":                    {[]int{12, 16, 16}, established, []int{0}},
		"a majority that may be dead":   {[]int{12, 16, 16}, established - 1, nil},
		"a minority in the way":         {[]int{12, 16, 12}, established, []int{1}},
		"a minority at the back":        {[]int{12, 12, 16}, established, nil},
		"the commonest of three counts": {[]int{12, 24, 16, 16}, established, []int{0, 1}},
	} {
		t.Run(what, func(t *testing.T) {
			l := lineOf(test.counts...)
			began := time.Now()

			var yield []int
			for place, self := range l {
				var v Vote
				require.False(t, v.MustYield(began, l, self, ttl))
				if v.MustYield(began.Add(test.age), l, self, ttl) {
					yield = append(yield, place)
				}
			}
			require.Equal(t, test.yield, yield)
		})
	}
}

// Each case shows a replica with the count 12 some rivals that come and go, and then a majority
// that stays.
func TestVote_Doubt(t *testing.T) {
	const (
		s, m  = time.Second, time.Minute
		ttl   = 15 * s
		usual = 18 * s
	)
	type visit struct {
		rivals      int
		life, pause time.Duration // pause is the time until the next rivals appear
		ahead       bool          // they were there before the replica
	}

	for what, test := range map[string]struct {
		visits []visit
		want   time.Duration
	}{
		"a minority":                {[]visit{{rivals: 1, life: m}}, usual},
		"a majority":                {[]visit{{rivals: 2, life: 22 * s}}, 44 * s},
		"a majority without a vote": {[]visit{{rivals: 2, life: 5 * s}}, usual},
		"a majority of unknown age": {[]visit{{rivals: 2, life: m, ahead: true}}, usual},
		"a majority that lasted":    {[]visit{{rivals: 2, life: usual + 3*m}}, usual},
		"the wait has a limit":      {[]visit{{rivals: 2, life: 3 * m}}, usual + 3*m},
		"the longest life counts":   {[]visit{{rivals: 2, life: m}, {rivals: 2, life: 22 * s}}, 2 * m},
		"doubt ends":                {[]visit{{rivals: 2, life: m, pause: 7 * m}}, usual},
		"a minority extends doubt": {
			[]visit{{rivals: 2, life: m, pause: 5 * m}, {rivals: 1, life: m, pause: 5 * m}}, 2 * m,
		},
	} {
		t.Run(what, func(t *testing.T) {
			var v Vote
			now := time.Now()
			self := lineOf(12)[0]
			revision := self.Revision
			withRivals := func(n int, ahead bool) Line {
				l := Line{self}
				for range n {
					revision++
					c := keys.Count{Revision: revision, Joined: revision, Partitions: 16}
					if ahead {
						c.Revision -= self.Revision
					}
					l = append(l, c)
				}
				return NewLine(l)
			}

			for _, visit := range test.visits {
				v.MustYield(now, withRivals(visit.rivals, visit.ahead), self, ttl)
				now = now.Add(visit.life)
				v.MustYield(now, Line{self}, self, ttl)
				now = now.Add(visit.pause)
			}

			l := withRivals(2, false /* ahead */)
			require.False(t, v.MustYield(now, l, self, ttl))
			require.False(t, v.MustYield(now.Add(test.want-1), l, self, ttl))
			require.True(t, v.MustYield(now.Add(test.want), l, self, ttl))
		})
	}
}
