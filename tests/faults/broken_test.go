package faults

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestRules checks the rules themselves against handwritten histories of two clients that share a
// lock. Times are in seconds.
func TestRules(t *testing.T) {
	at := func(seconds float64) instant {
		return instant(100*time.Second) + instant(seconds*float64(time.Second))
	}
	call := func(by *process, kind string, from, to float64, value string, token int64) record {
		return record{by: by, Kind: kind, Name: "name", From: at(from), To: at(to), Value: value, Token: token}
	}
	with := func(r record, change func(*record)) record {
		change(&r)
		return r
	}
	lost := func(r *record) {
		r.Lost = true
		r.Err = "lost"
	}

	a := &process{number: 1, slot: 0}
	b := &process{number: 2, slot: 1}
	first := call(a, acquired, 0, 1, "a", 10)
	released := call(a, ended, 2, 3, "", 10)
	second := call(b, acquired, 1, 3, "b", 20)
	changes := []change{{token: 10, value: "a"}, {token: 20, value: "b"}}
	partitioned := []fault{{what: "partitioned", slot: 0, from: at(1), to: at(7)}}
	killed := call(&process{number: 3, slot: 0, killed: at(6)}, acquired, 0, 1, "a", 10)

	for what, test := range map[string]struct {
		records []record
		changes []change
		faults  []fault
		broken  string // "" if no rule is broken
	}{
		"a handoff":                             {[]record{first, released, second}, changes, nil, ""},
		"reads and rejections":                  {[]record{first, call(b, read, 0, 1, "", 0), call(b, read, 1, 2, "a", 0), call(b, rejected, 1, 2, "", 0), released}, changes[:1], nil, ""},
		"two holders":                           {[]record{first, call(a, ended, 4, 5, "", 10), second}, changes, nil, "not linearizable"},
		"a stale read of the holder":            {[]record{first, released, second, call(a, read, 4, 5, "a", 0)}, changes, nil, "not linearizable"},
		"a request for a free lock is rejected": {[]record{first, released, call(b, rejected, 4, 5, "", 0)}, changes[:1], nil, "not linearizable"},
		"a lost lock":                           {[]record{first, with(call(a, ended, 6, 0, "", 10), lost), call(b, acquired, 1, 7, "b", 20)}, changes, partitioned, ""},
		"the holder notices the loss too late":  {[]record{first, with(call(a, ended, 6, 0, "", 10), lost), call(b, acquired, 1, 5.9, "b", 20)}, changes, partitioned, "not linearizable"},
		"an unexplained loss":                   {[]record{first, with(call(a, ended, 6, 0, "", 10), lost)}, changes[:1], nil, "without a reason"},
		"two holders, one of which is killed":   {[]record{killed, second}, changes, []fault{{kill, 0, at(6), at(7)}}, "not linearizable"},
		"a kill soon after another fault":       {[]record{killed, second}, changes, []fault{{"stopped", 0, at(1.5), at(5.9)}, {kill, 0, at(6), at(7)}}, ""},
		"a kill during Unlock":                  {[]record{killed, call(killed.by, unlocks, 2, 0, "", 10), second}, changes, []fault{{kill, 0, at(6), at(7)}}, ""},
		"two holders before that Unlock":        {[]record{killed, call(killed.by, unlocks, 4, 0, "", 10), second}, changes, []fault{{kill, 0, at(6), at(7)}}, "not linearizable"},
		"a token that etcd never had":           {[]record{first, released}, nil, nil, "etcd never had that"},
		"a holder without a record":             {[]record{call(b, read, 0, 1, "a", 0)}, changes[:1], nil, ""},
		"a late return":                         {[]record{with(first, func(r *record) { r.Limit = at(0.4) }), released}, changes[:1], nil, "after its limit"},
		"an error":                              {[]record{with(call(a, failed, 0, 1, "", 0), func(r *record) { r.Err = "refused" })}, nil, nil, "without a reason"},
		"a wait for a free lock":                {[]record{first, released, call(b, acquired, 1, 7, "b", 20)}, changes, nil, "waited for 4s"},
	} {
		t.Run(what, func(t *testing.T) {
			h := &history{
				records: test.records,
				changes: map[string][]change{"name": test.changes},
				faults:  test.faults,
			}
			h.check()
			requireBroken(t, h, test.broken)
		})
	}
}

func TestGrown(t *testing.T) {
	for what, test := range map[string]struct {
		metric func(second int) int
		grown  []string
	}{
		"up and down":     {func(second int) int { return 100 + 80*(second%2) }, nil},
		"a low start":     {func(second int) int { return 100 * min(second/2, 1) }, nil},
		"one each second": {func(second int) int { return second }, []string{"goroutines grew from 12 to 52"}},
	} {
		t.Run(what, func(t *testing.T) {
			var samples []map[string]int
			for second := range 62 {
				samples = append(samples, map[string]int{goroutines: test.metric(second)})
			}
			require.Equal(t, test.grown, grown(samples))
		})
	}
}

func TestStays(t *testing.T) {
	a, b := &process{number: 1}, &process{number: 2}
	enter := func(by *process, at instant, kind string, token int64) record {
		return record{by: by, Kind: entered, From: at, To: at, Value: kind, Token: token}
	}
	leave := func(by *process, at instant, token int64) record {
		return record{by: by, Kind: left, From: at, To: at, Token: token}
	}

	for what, test := range map[string]struct {
		records []record
		broken  string // "" if no rule is broken
	}{
		"one after the other":     {[]record{enter(a, 1, writing, 1), leave(a, 2, 1), enter(b, 3, writing, 2), leave(b, 4, 2)}, ""},
		"two readers":             {[]record{enter(a, 1, reading, 1), leave(a, 4, 1), enter(b, 2, reading, 2), leave(b, 3, 2)}, ""},
		"two stays in one hold":   {[]record{enter(a, 1, writing, 1), leave(a, 2, 1), enter(a, 3, writing, 1), leave(a, 4, 1)}, ""},
		"two writers":             {[]record{enter(a, 1, writing, 1), leave(a, 4, 1), enter(b, 2, writing, 2), leave(b, 5, 2)}, "client 1 is writing with token 1, and client 2 is writing"},
		"a writer and a reader":   {[]record{enter(a, 2, writing, 2), leave(a, 3, 2), enter(b, 1, reading, 1), leave(b, 5, 1)}, "client 2 is reading"},
		"a token that is too low": {[]record{enter(a, 1, writing, 2), leave(a, 2, 2), enter(b, 3, writing, 1), leave(b, 4, 1)}, "there was token 2 before"},
		"a token that is too low after a reader": {
			[]record{
				enter(a, 1, writing, 2), leave(a, 2, 2),
				enter(a, 3, reading, 3), leave(a, 4, 3),
				enter(b, 5, writing, 1), leave(b, 6, 1),
			},
			"there was token 2 before",
		},
	} {
		t.Run(what, func(t *testing.T) {
			h := &history{}
			h.checkStays("name", test.records)
			requireBroken(t, h, test.broken)
		})
	}
}

func TestOneCount(t *testing.T) {
	a, b := &process{number: 1}, &process{number: 2}
	work := func(by *process, partition string, count int, from, to instant) []record {
		name := shared + " " + partition
		return []record{
			{by: by, Kind: entered, Name: name, Value: writing, Count: count, From: from, To: from, Token: 1},
			{by: by, Kind: left, Name: name, From: to, To: to, Token: 1},
		}
	}

	for what, test := range map[string]struct {
		records []record
		broken  string // "" if no rule is broken
	}{
		"one count":           {slices.Concat(work(a, "0", 2, 1, 4), work(b, "1", 2, 2, 3)), ""},
		"one after the other": {slices.Concat(work(a, "0", 2, 1, 2), work(b, "1", 3, 3, 4)), ""},
		"two counts":          {slices.Concat(work(a, "0", 2, 1, 3), work(b, "1", 3, 2, 4)), "0 of 2, and client 2"},
		"a slow callback": {
			slices.Concat(work(a, "0", 2, 1, 9), work(a, "1", 2, 2, 3), work(b, "2", 3, 4, 5)),
			"0 of 2, and client 2",
		},
	} {
		t.Run(what, func(t *testing.T) {
			h := &history{records: test.records}
			h.check()
			requireBroken(t, h, test.broken)
		})
	}
}

// requireBroken requires that the history broke exactly one rule, whose message contains want, or
// none if want is "".
func requireBroken(t *testing.T, h *history, want string) {
	t.Helper()
	if want == "" {
		require.Empty(t, h.broken)
		return
	}
	require.Len(t, h.broken, 1)
	require.Contains(t, h.broken[0], want)
}
