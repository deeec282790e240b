// Package top implements `locker top`, a live view of locks and jobs.
package top

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A view is what `locker top` knows, and how it shows that. It sends nothing, and its methods are
// called by one goroutine.
type view struct {
	keys    state.Keyspace
	began   map[string]beginning     // of each hold and each wait, by key
	leases  map[int64]state.Lifetime // of the holders on the screen
	trouble string                   // why etcd does not answer; "" if it does
	since   time.Time                // when etcd has answered last

	changed bool // since the last update
	rows    []row
	first   int // the row at the top of the screen
	height  int // of the part with rows
}

// A beginning is when the view has seen a key first. Etcd stores no times.
type beginning struct {
	revision int64
	at       time.Time
	earlier  bool // the key was there before
}

func (b beginning) ago(now time.Time) string {
	text := show.Duration(max(0, now.Sub(b.at)))
	if b.earlier {
		return ">" + text
	}
	return text
}

// A row is a lock that is held or waited for, or a job that has run, or both. All readers of a
// readers/writer lock share a row.
type row struct {
	state.Holder
	others int // readers apart from the holder
	last   job.Run
}

// isLock reports whether the row is a lock, and not only a job.
func (r row) isLock() bool { return r.Token != 0 || len(r.Waiters) > 0 }

// add adds another holder of the same readers/writer lock, or its queue.
func (r *row) add(h state.Holder) {
	waiters := append(r.Waiters, h.Waiters...)
	switch {
	case r.Token == 0:
		r.Holder = h
	case h.Token != 0:
		r.others++
	}
	r.Waiters = waiters
}

func newView(prefix string) *view {
	return &view{keys: state.Keyspace{Selection: state.Selection{Prefix: prefix}}, began: map[string]beginning{}, leases: map[int64]state.Lifetime{}}
}

// read replaces all keys.
func (v *view) read(kvs map[string]*mvccpb.KeyValue, now time.Time) {
	before := v.began
	v.keys.KVs, v.began, v.changed = kvs, make(map[string]beginning, len(kvs)), true
	for key, kv := range kvs {
		b := before[key]
		if b.revision != kv.ModRevision {
			b = beginning{kv.ModRevision, now, true}
		}
		v.began[key] = b
	}
}

// answered notes whether etcd has answered.
func (v *view) answered(err error, now time.Time) {
	if err == nil {
		v.trouble, v.since = "", now
		return
	}
	v.trouble = "etcd does not answer"
	if last := etcd.LastAttempt(err); last != nil {
		v.trouble += ": " + show.Text(last.Error())
	}
}

// apply stores a change that a watch reports.
func (v *view) apply(e etcd.Event, now time.Time) {
	key := string(e.KV.Key)
	v.keys.Apply(e)
	v.changed = true
	if kv := v.keys.KVs[key]; kv == nil {
		delete(v.began, key)
	} else if v.began[key].revision != kv.ModRevision {
		v.began[key] = beginning{kv.ModRevision, now, false}
	}
}

// update derives the rows from the keys: first the locks that most clients wait for, then those
// that are held for the longest time, which have the lowest tokens, and at last the jobs that do
// not run.
func (v *view) update() {
	v.changed, v.rows = false, nil
	runs := map[string]job.Run{}
	for _, r := range v.keys.Runs() {
		runs[r.Job] = r
	}
	for _, h := range v.keys.Holders() {
		if n := len(v.rows); h.RWLock != "" && n > 0 && v.rows[n-1].RWLock == h.RWLock {
			v.rows[n-1].add(h)
			continue
		}
		v.rows = append(v.rows, row{Holder: h, last: runs[h.Label()]})
		delete(runs, h.Label())
	}
	for _, run := range runs {
		v.rows = append(v.rows, row{Holder: state.Holder{Holder: keys.Holder{Name: run.Job}}, last: run})
	}
	slices.SortFunc(v.rows, func(a, b row) int {
		if a.isLock() != b.isLock() {
			return map[bool]int{true: -1, false: 1}[a.isLock()]
		}
		return cmp.Or(len(b.Waiters)-len(a.Waiters), cmp.Compare(a.Token, b.Token), strings.Compare(a.Name, b.Name))
	})
}

// visible returns the rows on the screen.
func (v *view) visible() []row {
	v.first = max(0, min(v.first, len(v.rows)-v.height))
	return v.rows[v.first:min(len(v.rows), v.first+v.height)]
}

var titles = []string{"NAME", "HOLDER", "HELD", "WAITING", "RENEWED", "LAST FINISHED RUN"}

func (v *view) cells(r row, now time.Time) []string {
	cells := []string{show.Word(r.Label()), "", "", "", "", ""}
	switch {
	case r.IsPlain():
		cells[1], cells[4] = "a key without a lease: "+r.String(), "never"
	case r.Token != 0:
		cells[1], cells[2] = r.String(), v.began[r.Name].ago(now)
		if r.others > 0 {
			cells[1] = fmt.Sprintf("%d readers: %s", r.others+1, show.Text(r.Value))
		}
		if l := v.leases[r.Lease]; l.Granted > 0 {
			cells[4] = l.String()
		}
	}
	if len(r.Waiters) > 0 {
		w := r.Waiters[0]
		cells[3] = r.Waiter(w).String()
		if b, ok := v.began[keys.Entry(keys.WaitOf(r.Name), w.Lease)]; ok {
			cells[3] += " " + b.ago(now)
		}
		if more := len(r.Waiters) - 1; more > 0 {
			cells[3] = fmt.Sprintf("%d: %s", more+1, cells[3])
		}
	}
	if !r.last.Tick.IsZero() {
		cells[5] = r.last.String()
	}
	return cells
}

// frame returns what a terminal of this size shows, with the control sequences that clear the rest.
// The names and values in it have none.
func (v *view) frame(width, height int, now time.Time) string {
	v.height = max(1, height-2)
	table := [][]string{titles}
	for _, r := range v.visible() {
		table = append(table, v.cells(r, now))
	}
	lines := []string{cut(v.status(now), width)}
	columns := columnWidths(table, width)
	for _, cells := range table {
		var line strings.Builder
		column := 1
		for i, w := range columns {
			// Each cell begins at its column, and erases what is there. So characters that are wider than
			// one column move nothing.
			fmt.Fprintf(&line, "\x1b[%dG\x1b[K%s", column, cut(cells[i], w))
			column += w + gap
		}
		lines = append(lines, line.String())
	}
	lines = lines[:min(len(lines), max(1, height))]
	return "\x1b[H" + strings.Join(lines, "\x1b[K\r\n") + "\x1b[K\x1b[J"
}

func (v *view) status(now time.Time) string {
	held, waiting := 0, 0
	for _, r := range v.rows {
		held += int(min(r.Token, 1))
		waiting += len(r.Waiters)
	}
	text := fmt.Sprintf("%s  %d held, %d waiting", now.Format(time.TimeOnly), held, waiting)
	switch {
	case v.trouble != "":
		text += fmt.Sprintf("  as of %s: %s", v.since.Format(time.TimeOnly), v.trouble)
	case v.keys.KVs == nil:
		text = now.Format(time.TimeOnly) + "  reading"
	case len(v.rows) > v.height:
		text += fmt.Sprintf("  rows %d-%d of %d", v.first+1, min(v.first+v.height, len(v.rows)), len(v.rows))
	}
	return text + "  q: quit"
}

const (
	gap       = 2  // between two columns of the table
	minColumn = 10 // the last columns are left out if all would have less
)

// columnWidths returns the widths of the columns that fit on the screen. The widest columns become
// narrower first.
func columnWidths(table [][]string, width int) []int {
	columns := make([]int, max(1, min(len(titles), (width+gap)/(minColumn+gap))))
	sum := gap * (len(columns) - 1)
	for i := range columns {
		for _, cells := range table {
			columns[i] = max(columns[i], columnsOf(cells[i]))
		}
		sum += columns[i]
	}
	for ; sum > width; sum-- {
		widest := slices.Index(columns, slices.Max(columns))
		columns[widest] = max(1, columns[widest]-1)
	}
	return columns
}

// columnsOf returns how many columns of a terminal a text may need. Many characters from U+1100 on
// have the width of two.
func columnsOf(text string) (n int) {
	for _, r := range text {
		n++
		if r >= 0x1100 {
			n++
		}
	}
	return n
}

// cut returns the beginning of a text that fits into a width, with a sign that there is more.
func cut(text string, width int) string {
	if columnsOf(text) <= width {
		return text
	}
	end := 0
	for i, r := range text {
		if columnsOf(text[:i])+columnsOf(string(r)) >= width {
			break
		}
		end = i + utf8.RuneLen(r)
	}
	return text[:end] + "+"
}

// A move is what a key of the terminal does to the rows.
var moves = map[string]func(v *view){
	"\x1b[A": func(v *view) { v.first-- }, "k": func(v *view) { v.first-- },
	"\x1b[B": func(v *view) { v.first++ }, "j": func(v *view) { v.first++ },
	"\x1b[5~": func(v *view) { v.first -= v.height }, "b": func(v *view) { v.first -= v.height },
	"\x1b[6~": func(v *view) { v.first += v.height }, " ": func(v *view) { v.first += v.height },
	"\x1b[H": func(v *view) { v.first = 0 }, "\x1b[1~": func(v *view) { v.first = 0 }, "g": func(v *view) { v.first = 0 },
	"\x1b[F": func(v *view) { v.first = len(v.rows) }, "\x1b[4~": func(v *view) { v.first = len(v.rows) }, "G": func(v *view) { v.first = len(v.rows) },
}

// press handles the keys that were pressed since the last call. It reports whether one of them is
// q.
func (v *view) press(typed string) (quit bool) {
	for len(typed) > 0 {
		n := 1
		for sequence, move := range moves {
			if strings.HasPrefix(typed, sequence) {
				move(v)
				v.visible() // keeps the rows on the screen
				n = len(sequence)
				break
			}
		}
		if typed[0] == 'q' || typed[0] == 'Q' {
			return true
		}
		typed = typed[n:]
	}
	return false
}
