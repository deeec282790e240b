package top

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/shelltest"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// epoch is the time of the first scan in the tests that need no clock.
var epoch = time.Date(2026, 5, 1, 2, 0, 0, 0, time.UTC)

// viewOf returns a view of the mirror's current keys.
func viewOf(m *mirror) *view {
	var v view
	v.setRows(fold(m.snapshot()))
	return &v
}

// screen returns the squeezed lines that the view shows at the given time after the epoch.
func screen(t *testing.T, v *view, width, height int, after time.Duration) []string {
	t.Helper()
	frame := v.frame(width, height, epoch.Add(after))
	return squeeze(paint(t, frame, width))
}

// renewedAgo returns the lifetime of a 15 s lease that was last renewed that many seconds ago.
func renewedAgo(seconds time.Duration) state.Lifetime {
	return state.Lifetime{Granted: 15 * time.Second, Age: seconds * time.Second}
}

func TestLastRun(t *testing.T) {
	hourAgo := epoch.Add(-time.Hour)
	for want, record := range map[string]keys.Record{
		"":           {},
		"never":      {Tick: hourAgo},
		"1h ago":     {Tick: hourAgo, Success: keys.Success{Tick: hourAgo, Ended: hourAgo}},
		"failing 1h": keys.Record{}.Fail(keys.Attempt{Tick: hourAgo, Ended: hourAgo, Outcome: keys.Failed}).Record,
	} {
		require.Equal(t, want, lastRun(job.Job{Record: record}, epoch))
	}
}

func TestView_Rows(t *testing.T) {
	m := mirrorOf(
		kv("mail/.once", "1970-01-01T00:00:00.000000052Z", 1, 0),
		kv("backup/.once", "2026-05-01T00:00:00Z", 2, 0),
		kv("backup/.once/run", keys.FormatRun(epoch, epoch, "db-2"), 2, 0),
		kv("old", "a", 3, 0xa),
		kv("old/.once", "2026-05-01T00:00:00Z", 1, 0),
		kv("doc/.rw/reader/1", "r1", 4, 0xb1),
		kv("doc/.rw/reader/2", "r2", 5, 0xb2),
		kv("doc/.rw/door/.waiting/b4", "read r3", 6, 0xb4),
		kv("doc/.rw/door", "write w", 7, 0xb3),
		kv("doc/.rw/reader/3", "blocked", 8, 0xb4),
		kv("pool/.slots/#2", "p2", 8, 0xc2),
		kv("pool/.slots/#0", "p0", 9, 0xc0),
		kv("pool/.slots/.waiting/c3", "3 p3", 10, 0xc3),
		kv("feed/.slots/#0", "f1", 11, 0xd1),
		kv("feed/.slots/#1", "f1", 12, 0xd1),
		kv("feed/.slots/replicas/.slots/#20001", "4 f1", 13, 0xd1),
		kv("feed/.slots/replicas/.slots/#20002", "4 f2", 14, 0xd2),
		kv("stuck", "x", 15, 0),
		kv("stuck/.waiting/e", "e", 16, 0xe),
	)
	m.apply(put("new", "n", 101, 0xf), epoch.Add(time.Minute))

	v := viewOf(m)
	v.lifetimes = lifetimes{
		0xa:  {Granted: 15 * time.Second, Reset: true},
		0xb1: renewedAgo(1),
		0xb2: renewedAgo(11),
		0xc0: renewedAgo(4),
		0xc2: renewedAgo(2),
		0xd1: renewedAgo(1),
		0xd2: renewedAgo(9),
		0xf:  {},
	}

	require.Equal(t, []string{
		"02:03:00|8 held, 4 waiting, 1 blocked|2 unresponsive|q: quit",
		"NAME|HOLDER|HELD|WAITING|RENEWED|LAST RUN",
		"doc|2 readers: r2|>3m|2: writer w >3m|unresponsive 11s",
		"feed|2/4: f2|>3m|unresponsive 9s",
		"pool|2 slots|>3m|1: p3 >3m|4s ago",
		"|#0|p0|>3m|4s ago",
		"|#2|p2|>3m|2s ago",
		"stuck|no lease: x|1: e >3m|never",
		"old|a|>3m|unknown|tick 2h ago",
		"new|n|2m|expired",
		"backup|last: db-2|3m ago",
		"mail|tick 52",
	}, screen(t, v, 80, 24, 3*time.Minute))
	require.Equal(t, []int64{0xa, 0xf, 0xb1, 0xb2, 0xc0, 0xc2, 0xd1, 0xd2}, v.visibleLeases())

	v.lifetimes[0xc0] = renewedAgo(8)
	lines := screen(t, v, 80, 11, 3*time.Minute)
	require.Equal(t, "pool|2 slots: p0|>3m|1: p3 >3m|unresponsive 8s", lines[3], "no room for the slots")
}

// A Share's total is the partition count in use, unless all the replicas that use it have left.
func TestView_ShareTotal(t *testing.T) {
	for what, test := range map[string]struct {
		line     []int // each replica's count, in the order of the count keys
		left     int   // this many of the first replicas have left, but still run callbacks
		assigned int
		want     string
	}{
		"a canary":             {line: []int{64, 64, 64, 1024}, assigned: 64, want: "64/64, 4 replicas"},
		"after a switch down":  {line: []int{16, 16, 16, 64, 64}, assigned: 16, want: "16/16, 5 replicas"},
		"one replica has left": {line: []int{64, 64, 128}, left: 1, assigned: 60, want: "60/64, 2 replicas"},
		"a stalled switch":     {line: []int{64, 128, 128}, left: 1, assigned: 64, want: "64/128, 2 replicas"},
		"a stalled switch, and a standby with the old count": {
			line: []int{64, 128, 128, 64}, left: 1, assigned: 64, want: "64/128, 3 replicas",
		},
	} {
		t.Run(what, func(t *testing.T) {
			slot := func(semaphore string, i int) string { return keys.Slot(keys.SlotQueue(semaphore), i) }
			var kvs []*mvccpb.KeyValue
			for i, count := range test.line {
				replica := keys.Replica{Joined: int64(2*i + 1), Partitions: count}
				lease := int64(i + 1)
				kvs = append(kvs, kv(slot(keys.Counts("feed"), i), keys.FormatCount(replica, "f"), replica.Joined+1, lease))
				if i >= test.left {
					kvs = append(kvs, kv(slot(keys.Replicas("feed"), i), keys.FormatWaiter(count, "f"), replica.Joined, lease))
				}
			}
			for partition := range test.assigned {
				kvs = append(kvs, kv(slot("feed", partition), "f", 20, 1 /* lease */))
			}

			lines := screen(t, viewOf(mirrorOf(kvs...)), 80, 24, 3*time.Minute)
			require.Equal(t, "feed|"+test.want+"|>3m", lines[2])
		})
	}
}

// The longest expiry fits in 80 columns along with every other column, and the holder's value takes
// precedence over the word "detached".
func TestView_Detached(t *testing.T) {
	const ( // lease IDs
		year   = 1<<24 | keys.DetachedTag
		day    = 2<<24 | keys.DetachedTag
		unread = 3<<24 | keys.DetachedTag
	)
	v := viewOf(mirrorOf(
		kv("maintenance/eu-west/db", "ops-1.fra.example.com:4711", 2, year),
		kv("maintenance/eu-west/db/.waiting/e", "db-2.fra.example.com:815", 3, 0xe),
		kv("maintenance/eu-west/db/.once", "2026-05-01T00:00:00Z", 1, 0),
		kv("doc", "pipeline 4711", 4, day),
		kv("new", "bob", 5, unread),
	))
	v.lifetimes = lifetimes{
		year: {Granted: 365 * 24 * time.Hour, Left: 365 * 24 * time.Hour, Detached: true},
		day:  {Granted: 72 * time.Hour, Left: 23 * time.Hour, Age: 49 * time.Hour, Detached: true},
	}

	lines := screen(t, v, 80, 24, 3*time.Minute)
	require.Regexp(t, `^main\S+db\|ops-1\S+:4711\|>3m\|1: db-\S+:815\|expires in 365d\|tick 2h ago$`, lines[2])
	require.Regexp(t, `^doc\|pipeline 4711\|>3m\|expires in 23h00m$`, lines[3])
	require.Equal(t, "new|detached: bob|>3m", lines[4])
}

// In 80 columns, a waiter is recognizable even if every column is in use, and trouble comes first.
func TestView_Trouble(t *testing.T) {
	update := keys.Record{}.Fail(keys.Attempt{Tick: epoch, Ended: epoch, Outcome: keys.Failed})
	failure := update.Puts("report", keys.RecordKeys)[0].GetRequestPut()
	v := viewOf(mirrorOf(
		kv("shop/locks/orders/1234567", "orders-7d9f8b6c5d-abcde:1", 1, 1),
		kv("backup", "db-2:4711", 2, 2),
		kv("backup/.waiting/3", "db-1:220", 3, 3),
		kv(string(failure.Key), string(failure.Value), 4, 0),
		kv("frozen", "web-1:17", 5, 4),
	))
	v.lifetimes = lifetimes{1: renewedAgo(1), 2: renewedAgo(2), 4: renewedAgo(11)}

	require.Equal(t, []string{
		"02:03:00|3 held, 1 waiting|1 unresponsive, 1 failing|q: quit",
		"NAME|HOLDER|HELD|WAITING|RENEWED|LAST RUN",
		"frozen|web-1:17|>3m|unresponsive 11s",
		"report|failing 3m",
		"backup|db-2:4711|>3m|1: db-1:220|2s ago",
		"shop/lo…1234567|orders…abcde:1|>3m|1s ago",
	}, screen(t, v, 80, 24, 3*time.Minute))

	v.lifetimes[4] = renewedAgo(0)
	lines := screen(t, v, 80, 24, 3*time.Minute)
	require.Equal(t, "02:03:00|3 held, 1 waiting|1 failing|q: quit", lines[0])
	require.Equal(t, "backup|db-2:4711|>3m|1: db-1:220|2s ago", lines[3])
	require.Contains(t, lines[5], "frozen")
}

// A job with three unfinished runs is sorted and counted as failing, and its count fits in 80
// columns. With fewer, it looks like any other job.
func TestView_Unfinished(t *testing.T) {
	hourAgo := epoch.Add(-time.Hour)
	succeeded := keys.Record{}.Succeed(keys.Success{Tick: hourAgo, Ended: hourAgo}, epoch).Record
	failed := succeeded.Fail(keys.Attempt{Tick: epoch, Ended: epoch, Outcome: keys.Failed}).Record
	started := keys.Record{Tick: hourAgo, Next: epoch}

	for _, record := range []keys.Record{succeeded, failed, started} {
		after := func(runs int) []string {
			record.Unfinished = keys.Unfinished{Runs: runs, Tick: epoch, Began: epoch}
			status := keys.Update{Record: record}.Puts("report", keys.RecordKeys)[0].GetRequestPut()
			v := viewOf(mirrorOf(
				kv("shop/locks/orders/1234567", "orders-7d9f8b6c5d-abcde:1", 1, 1),
				kv("shop/locks/orders/1234567/.waiting/2", "orders-7d9f8b6c5d-fghij:1", 2, 2),
				kv("frozen", "web-1:17", 3, 3),
				kv("report/.once", keys.FormatTick(hourAgo), 4, 0),
				kv(string(status.Key), string(status.Value), 4, 0),
			))
			v.lifetimes = lifetimes{1: renewedAgo(1), 3: renewedAgo(11)}
			return screen(t, v, 80, 24, 3*time.Minute)
		}

		require.Equal(t, after(0), after(1))
		require.Equal(t, after(0), after(2))
		for _, runs := range []int{3, 1000} {
			lines := after(runs)
			require.Equal(t, "02:03:00|2 held, 1 waiting|1 unresponsive, 1 failing|q: quit", lines[0])
			require.Equal(t, fmt.Sprintf("report|%d unfinished", runs), lines[3])
		}
	}
}

// A writer waits from when it joins the queue, and holds the lock from when the last reader leaves.
func TestView_WriterAges(t *testing.T) {
	for _, deleteFirst := range []bool{true, false} {
		m := mirrorOf(kv("doc/.rw/reader/1", "r1", 1, 1), kv("doc/.rw/reader/2", "r2", 2, 2))
		m.apply(put("doc/.rw/door/.waiting/3", "write w", 101, 3), epoch)

		leave := del("doc/.rw/door/.waiting/3", 102)
		enter := put("doc/.rw/door", "write w", 102, 3)
		if !deleteFirst {
			leave, enter = enter, leave
		}
		m.apply(leave, epoch.Add(time.Minute))
		m.apply(enter, epoch.Add(time.Minute))

		m.apply(del("doc/.rw/reader/1", 103), epoch.Add(2*time.Minute))
		require.Equal(t, "doc|reader r2|>3m|1: writer w 3m", screen(t, viewOf(m), 80, 24, 3*time.Minute)[2])

		m.apply(del("doc/.rw/reader/2", 104), epoch.Add(4*time.Minute))
		require.Equal(t, "doc|writer w|1m", screen(t, viewOf(m), 80, 24, 5*time.Minute)[2])
	}
}

func TestView_FullLineKeepsItsLastCharacter(t *testing.T) {
	name := "shop/" + strings.Repeat("long/", 20)
	v := viewOf(mirrorOf(
		kv(name+"1", "db-2.fra.example.com:4711", 1, 1),
		kv(name+"1/.once", "1970-01-01T00:00:00.000004711Z", 2, 0),
	))

	for _, height := range []int{3, 24} { // as the last line of the screen, and above blank lines
		line := paint(t, v.frame(80, height, epoch), 80)[2]
		require.Equal(t, 80, show.Width(line))
		require.Regexp(t, `^shop/\S*…\S*/1  db-2\S*:4711 .* tick 4711$`, line)
	}
}

func TestView_StaleFitsAnyWidth(t *testing.T) {
	v := viewOf(mirrorOf())
	v.staleReason = "etcd is not responding: " + strings.Repeat("x", 100)
	v.lastCurrent = epoch
	for width := len("STALE"); width < 200; width++ {
		require.Regexp(t, `^STALE( for 12s|$)`, screen(t, v, width, 24, 12*time.Second)[0])
	}
}

// A frame fits a terminal of any size, and passes on no control characters from names or values.
func TestView_Sizes(t *testing.T) {
	var kvs []*mvccpb.KeyValue
	for i, text := range shelltest.RandomTexts(300) {
		suffix := []string{"", "/.slots/#1", "/.rw/reader/1", "/.waiting/1"}[i%4]
		kvs = append(kvs, kv(fmt.Sprint(i, text, suffix), text+"e\u0301"+text, int64(i+1), 1))
	}
	v := viewOf(mirrorOf(kvs...))
	random := rand.New(rand.NewPCG(1, 1))

	for width := 1; width <= 120; width++ {
		height := 1 + random.IntN(30)
		require.Len(t, paint(t, v.frame(width, height, epoch), width), height)
		v.scroll(random.N(toEnd + 1))
	}

	v.frame(80, 24, epoch)
	v.scroll(toEnd)
	v.scroll(lineDown)
	v.scroll(pageUp)
	require.Contains(t, screen(t, v, 80, 24, 0)[0], "rows 257-278 of 300")
}

func BenchmarkView(b *testing.B) {
	var kvs []*mvccpb.KeyValue
	for i := range 50000 {
		kvs = append(kvs, kv(fmt.Sprintf("orders/%06d", i), "web-1:4711", int64(i+1), int64(i%1000+1)))
	}
	m := mirrorOf(kvs...)

	for b.Loop() {
		viewOf(m).frame(80, 24, epoch)
	}
}
