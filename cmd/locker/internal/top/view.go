package top

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

// After a character is written to the last column, the cursor stays on it, and either erase
// sequence would remove it. A frame therefore erases before it writes, never after.
const (
	home       = "\x1b[H"
	eraseRight = "\x1b[K"
	eraseBelow = "\x1b[J"
)

// A view draws rows and scrolls through them. It is not safe for concurrent use.
type view struct {
	lifetimes lifetimes
	stale     string    // why the rows may be out of date; "" if they are current
	confirmed time.Time // when the rows were last known to be current

	loaded bool
	rows   []*row
	totals string
	first  int // the index of the top row on the screen
	height int // the lines available for rows
}

// setRows replaces the rows. Every reader, slot and partition counts as held; the keys by which
// replicas announce themselves and keys without a lease don't.
func (v *view) setRows(rows []*row) {
	var held, waiting, stuck int
	for _, r := range rows {
		if waiting += len(r.waiters); r.kind == blocked {
			stuck++
		} else {
			held += len(r.holders)
		}
	}
	v.loaded, v.rows, v.totals = true, rows, fmt.Sprintf("%d held, %d waiting", held, waiting)
	if stuck > 0 {
		v.totals += fmt.Sprintf(", %d blocked", stuck)
	}
}

// scroll moves the rows, but not past either end.
func (v *view) scroll(a action) {
	switch a {
	case lineUp:
		v.first--
	case lineDown:
		v.first++
	case pageUp:
		v.first -= v.height
	case pageDown:
		v.first += v.height
	case toStart:
		v.first = 0
	case toEnd:
		v.first = len(v.rows)
	}
	v.first = max(0, min(v.first, len(v.rows)-v.height))
}

func (v *view) visible() []*row { return v.rows[v.first:min(len(v.rows), v.first+v.height)] }

// visibleLeases returns the sorted leases of the rows in the last frame, including folded members.
func (v *view) visibleLeases() (ids []int64) {
	for _, r := range v.visible() {
		for _, c := range r.members() {
			ids = append(ids, c.lease)
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// frame returns the output that redraws a terminal of the given size.
func (v *view) frame(width, height int, now time.Time) string {
	v.height = max(1, height-2)
	v.scroll(none)
	lines := v.lines(now)
	layout := newLayout(lines, width)
	out := []string{eraseRight + v.status(width, now), layout.draw(titles)}
	for _, l := range lines {
		out = append(out, layout.draw(l))
	}
	if len(out) < height {
		out = append(out, eraseBelow)
	}
	return home + strings.Join(out[:min(len(out), height)], "\r\n")
}

// lines returns the visible rows. Lines that no row needs go to the slots of semaphores.
func (v *view) lines(now time.Time) (lines []line) {
	spare := v.height - len(v.rows)
	for _, r := range v.visible() {
		expanded := r.kind == semaphore && len(r.holders) <= spare
		lines = append(lines, r.line(v.lifetimes, expanded, now))
		if expanded {
			spare -= len(r.holders)
			bySlot := func(a, b client) int { return cmp.Compare(a.slot, b.slot) }
			for _, c := range slices.SortedFunc(slices.Values(r.holders), bySlot) {
				lines = append(lines, slotLine(c, v.lifetimes, now))
			}
		}
	}
	return lines
}

// status returns the status line. It omits the parts that don't fit, so that no number is cut.
func (v *view) status(width int, now time.Time) string {
	text := now.Format(time.TimeOnly)
	add := func(part string) {
		if textWidth(text)+gutter+textWidth(part) <= width {
			text += strings.Repeat(" ", gutter) + part
		}
	}
	switch {
	case !v.loaded:
		add("loading")
	case v.stale != "":
		text = "STALE"
		if age := " for " + show.Duration(max(0, now.Sub(v.confirmed))); len(text+age) <= width {
			text += age
		}
		add(v.totals)
		if room := width - textWidth(text) - gutter; textWidth(v.stale) <= room {
			add(v.stale)
		} else if room > minName {
			add(prefixWithin(v.stale, room-1) + ellipsis)
		}
	default:
		add(v.totals)
	}
	if len(v.rows) > v.height {
		add(fmt.Sprintf("rows %d-%d of %d", v.first+1, v.first+len(v.visible()), len(v.rows)))
	}
	add("q: quit")
	return prefixWithin(text, width)
}
