package top

import (
	"fmt"
	"math/rand/v2"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/shelltest"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
)

var control = regexp.MustCompile(`\x1b\[(\d*)([A-Z])`)

// painted returns the lines of a frame as a terminal shows them, without spaces at the end.
func painted(t *testing.T, frame string) (lines []string) {
	t.Helper()
	for _, text := range strings.Split(frame, "\r\n") {
		line, column := []rune{}, 0
		for text != "" {
			if m := control.FindStringSubmatchIndex(text); m != nil && m[0] == 0 {
				if text[m[4]] == 'G' {
					column, _ = strconv.Atoi(text[m[2]:m[3]])
					column--
				} else if text[m[4]] == 'K' {
					line = line[:min(column, len(line))]
				}
				text = text[m[1]:]
				continue
			}
			r := []rune(text)[0]
			require.False(t, unicode.IsControl(r), "%q", frame)
			for len(line) <= column {
				line = append(line, ' ')
			}
			line[column] = r
			if column++; r >= 0x1100 { // a wide character
				line, column = append(line[:column], 0), column+1
			}
			text = text[len(string(r)):]
		}
		lines = append(lines, strings.TrimRight(string(line), " "))
	}
	return lines
}

func put(key, value string, revision, lease int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value), CreateRevision: revision, ModRevision: revision, Lease: lease}
}

func byKey(kvs ...*mvccpb.KeyValue) map[string]*mvccpb.KeyValue {
	all := map[string]*mvccpb.KeyValue{}
	for _, kv := range kvs {
		all[string(kv.Key)] = kv
	}
	return all
}

// The locks for which most clients wait come first, then the oldest ones, and then the jobs that do
// not run. A time is exact if the view has seen the beginning.
func TestView(t *testing.T) {
	began := time.Date(2026, 5, 1, 2, 0, 0, 0, time.Local)
	v := newView("")
	v.read(byKey(
		put("new", "c", 9, 0xc), put("old", "b", 3, 0xb), put("wanted", "a", 7, 0xa),
		put("wanted/.waiting/d", "d", 8, 0xd), put("wanted/.waiting/e", "e", 10, 0xe),
		put("catalog/.rw/reader/1", "r1", 4, 0xf1), put("catalog/.rw/reader/2", "r2", 5, 0xf2),
		put("old/.once", "2026-05-01T00:00:00Z", 2, 0), put("mail/.once", "1970-01-01T00:00:00.000000052Z", 1, 0), put("other", "program", 1, 0),
	), began)
	v.apply(etcd.Event{KV: put("fresh", "f", 11, 0xf)}, began.Add(time.Minute))
	v.apply(etcd.Event{KV: put("new", "", 12, 0), Deleted: true}, began.Add(time.Minute))
	v.apply(etcd.Event{KV: put("old", "late event", 2, 0xb)}, began.Add(time.Minute))
	v.update()
	v.leases = map[int64]state.Lifetime{0xa: {Granted: 15 * time.Second, Age: 2 * time.Second}, 0xb: {Granted: 15 * time.Second, Age: 11 * time.Second}}
	v.answered(nil, began)
	now := began.Add(3 * time.Minute)
	require.Equal(t, []string{
		"02:03:00  4 held, 2 waiting  q: quit",
		"NAME     HOLDER         HELD  WAITING   RENEWED     LAST FINISHED RUN",
		"wanted   a              >3m   2: d >3m  2s ago",
		"old      b              >3m             silent 11s  for " + job.ShowTick(time.Date(2026, 5, 1, 0, 0, 0, 0, time.UTC)),
		"catalog  2 readers: r1  >3m",
		"fresh    f              2m",
		"mail                                                for 52",
	}, painted(t, v.frame(120, 20, now)))

	require.Equal(t, "NAME     HOLDER         HELD", painted(t, v.frame(36, 20, now))[1])
	v.read(v.keys.KVs, now) // a later read forgets no beginning
	v.update()
	require.Contains(t, painted(t, v.frame(120, 20, now))[5], "fresh    f              2m")
	v.answered(fmt.Errorf("x"), now)
	require.Contains(t, v.frame(120, 20, now), "as of 02:00:00: etcd does not answer")
}

// Whatever its size, a terminal shows as many lines and columns as it has, and no control
// characters of users. Thousands of locks are scrolled.
func TestView_Sizes(t *testing.T) {
	v, random := newView(""), rand.New(rand.NewPCG(1, 1))
	var kvs []*mvccpb.KeyValue
	for i, text := range shelltest.RandomTexts(3000) {
		kvs = append(kvs, put(fmt.Sprint(i, text), text, int64(i+1), int64(i+1)))
	}
	v.read(byKey(kvs...), time.Now())
	v.update()
	for range 100 {
		width, height := 1+random.IntN(200), 1+random.IntN(60)
		lines := painted(t, v.frame(width, height, time.Now()))
		require.Len(t, lines, height)
		for _, line := range lines {
			require.LessOrEqual(t, utf8.RuneCountInString(line), width, "%q", line)
		}
		for range random.IntN(3) {
			for sequence := range moves {
				require.False(t, v.press(sequence))
			}
		}
		require.LessOrEqual(t, v.first, len(v.rows)-v.height)
	}
	v.frame(80, 24, time.Now())
	require.False(t, v.press("G"))
	require.Equal(t, len(v.rows)-22, v.first)
	require.True(t, v.press("\x1b[A\x1b[Ajq"))
	require.Equal(t, len(v.rows)-23, v.first)
}

func BenchmarkView(b *testing.B) {
	v := newView("")
	var kvs []*mvccpb.KeyValue
	for i := range 50000 {
		kvs = append(kvs, put(fmt.Sprintf("orders/%06d", i), "web-1:4711", int64(i+1), int64(i%1000+1)))
	}
	v.read(byKey(kvs...), time.Now())
	v.update()
	for i := 0; b.Loop(); i++ {
		v.apply(etcd.Event{KV: put("orders/000001", "x", int64(100000+i), 1)}, time.Now())
		v.update()
		v.frame(80, 24, time.Now())
	}
}
