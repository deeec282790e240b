package top

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/keys"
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

	loaded    bool
	folded    []*row // in the order of fold
	totals    string
	allLeases []int64 // sorted; the leases that need keepalives

	// The result of putTroubleFirst, which is out of date if rows is nil:
	rows         []*row
	trouble      string  // for the status line; "" if there is none
	unresponsive []int64 // sorted; the leases that it took into account

	first  int // the index of the top row on the screen
	height int // the lines available for rows
}

// setRows replaces the rows. Every reader, slot and partition counts as held; the keys by which
// replicas announce themselves and keys without a lease don't.
func (v *view) setRows(rows []*row) {
	var held, waiting, stuck int
	v.allLeases = slices.DeleteFunc(leasesOf(rows), keys.IsDetached)
	for _, r := range rows {
		if waiting += len(r.waiters); r.kind == blocked {
			stuck++
		} else {
			held += len(r.holders)
		}
	}
	v.loaded, v.folded, v.rows, v.totals = true, rows, nil, fmt.Sprintf("%d held, %d waiting", held, waiting)
	if stuck > 0 {
		v.totals += fmt.Sprintf(", %d blocked", stuck)
	}
}

// putTroubleFirst orders the rows so that those with an unresponsive holder come first, followed by
// failing jobs, and counts both kinds.
func (v *view) putTroubleFirst() {
	var ids []int64
	for id, l := range v.lifetimes {
		if _, inUse := slices.BinarySearch(v.allLeases, id); inUse && l.Unresponsive() {
			ids = append(ids, id)
		}
	}
	if slices.Sort(ids); v.rows != nil && slices.Equal(ids, v.unresponsive) {
		return
	}
	var unresponsive, failing, rest []*row
	failures := 0
	for _, r := range v.folded {
		isFailing := !r.job.FailingSince.IsZero()
		if isFailing {
			failures++
		}
		switch {
		case len(ids) > 0 && slices.ContainsFunc(r.leaseOwners(), func(c client) bool { return v.lifetimes[c.lease].Unresponsive() }):
			unresponsive = append(unresponsive, r)
		case isFailing:
			failing = append(failing, r)
		default:
			rest = append(rest, r)
		}
	}
	var counts []string
	if len(unresponsive) > 0 {
		counts = append(counts, fmt.Sprintf("%d unresponsive", len(unresponsive)))
	}
	if failures > 0 {
		counts = append(counts, fmt.Sprintf("%d failing", failures))
	}
	v.rows, v.trouble, v.unresponsive = slices.Concat(unresponsive, failing, rest), strings.Join(counts, ", "), ids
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

// visibleLeases returns the sorted leases of the rows in the last frame. It includes unresponsive
// holders that are off the screen, because the status line counts them.
func (v *view) visibleLeases() []int64 {
	ids := append(leasesOf(v.visible()), v.unresponsive...)
	slices.Sort(ids)
	return slices.Compact(ids)
}

// leasesOf returns the sorted leases of rows, including those of clients that a row doesn't name.
func leasesOf(rows []*row) (ids []int64) {
	for _, r := range rows {
		for _, c := range r.leaseOwners() {
			ids = append(ids, c.lease)
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// frame returns the output that redraws a terminal of the given size.
func (v *view) frame(width, height int, now time.Time) string {
	v.putTroubleFirst()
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
		if show.Width(text)+gutter+show.Width(part) <= width {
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
		if room := width - show.Width(text) - gutter; show.Width(v.stale) <= room {
			add(v.stale)
		} else if room > minName {
			add(show.PrefixWithin(v.stale, room-1) + show.Ellipsis)
		}
	default:
		add(v.totals)
		if v.trouble != "" {
			add(v.trouble)
		}
	}
	if len(v.rows) > v.height {
		add(fmt.Sprintf("rows %d-%d of %d", v.first+1, v.first+len(v.visible()), len(v.rows)))
	}
	add("q: quit")
	return show.PrefixWithin(text, width)
}
