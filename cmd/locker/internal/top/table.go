package top

import (
	"fmt"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

const (
	nameColumn = iota
	holderColumn
	heldColumn
	waitingColumn
	renewedColumn
	lastRunColumn
	numColumns
)

const (
	gutter    = 2  // terminal columns between two cells
	minName   = 10 // a narrower name is useless, so other columns are dropped first
	minWaiter = 8  // enough to recognize a waiter's host or the end of its pod name
)

// A cell is drawn as head+note+text+tail. If that is too wide, note is omitted and then text is
// shortened. tail is omitted if it would leave too little of text. Counts and ages belong in head
// or tail, which are never cut.
type cell struct{ head, note, text, tail string }

// A line holds the cells of one line on the screen.
type line [numColumns]cell

var titles = line{
	nameColumn:    {head: "NAME"},
	holderColumn:  {head: "HOLDER"},
	heldColumn:    {head: "HELD"},
	waitingColumn: {head: "WAITING"},
	renewedColumn: {head: "RENEWED"},
	lastRunColumn: {head: "LAST RUN"},
}

// weights are the proportions in which the columns share a narrow screen.
var weights = [numColumns]int{
	nameColumn:    4,
	holderColumn:  4,
	heldColumn:    1,
	waitingColumn: 3,
	renewedColumn: 1,
	lastRunColumn: 1,
}

// leastText is how far the text in each column may be shortened before another column is dropped.
var leastText = [numColumns]int{nameColumn: minName, holderColumn: 1, waitingColumn: minWaiter}

// dropOrder lists the columns that a narrow screen can do without, the least important one first.
var dropOrder = []int{lastRunColumn, heldColumn, waitingColumn, renewedColumn, holderColumn}

// fit returns as much of the cell as fits into a number of terminal columns. The note is the first
// part to be dropped.
func (c cell) fit(columns int) string {
	whole := c.head + c.note + c.text + c.tail
	if show.Width(whole) <= columns {
		return whole
	}

	// The tail is how long a waiter has waited, which matters less than recognizing the waiter.
	tail := c.tail
	room := columns - show.Width(c.head+tail)
	if room < min(show.Width(c.text), minWaiter) {
		tail = ""
		room = columns - show.Width(c.head)
	}

	shortened := c.head + show.Shorten(c.text, room) + tail
	if show.Width(shortened) > columns {
		return show.Ellipsis // even the head is too wide, and a number must not be cut
	}
	return shortened
}

// A layout holds the width of each column, or 0 for a column that is omitted.
type layout [numColumns]int

// total returns the width of a whole line.
func (l layout) total() int {
	n := -gutter // no gutter follows the last column
	for _, w := range l {
		if w > 0 {
			n += w + gutter
		}
	}
	return n
}

// newLayout fits the titles and lines into the width of the screen. A column that is dropped gets
// width 0.
func newLayout(lines []line, width int) layout {
	widths, least := measure(lines, width)

	// Drop columns until the rest can be made to fit.
	for _, i := range dropOrder {
		if least.total() > width {
			widths[i] = 0
			least[i] = 0
		}
	}
	// The name is never dropped, so it has to fit however narrow the screen is.
	least[nameColumn] = min(least[nameColumn], width)

	for widths.total() > width {
		i := widths.nextToShrink(least)
		widths[i]--
	}
	return widths
}

// measure returns the widths that the columns need to show all their text, and the least widths at
// which they are still useful.
func measure(lines []line, screenWidth int) (full, least layout) {
	for _, cells := range lines {
		for i, c := range cells {
			head := show.Width(c.head)
			text := min(show.Width(c.note+c.text), screenWidth) // no more can ever be shown
			full[i] = max(full[i], head+text+show.Width(c.tail))

			// A narrow column shortens the text and drops the tail, but never cuts the head.
			shortText := min(text, leastText[i])
			least[i] = max(least[i], head+shortText)
		}
	}

	for i, title := range titles {
		if i == lastRunColumn && full[i] == 0 {
			continue // without jobs, the space is better spent on names
		}
		full[i] = max(full[i], len(title.head))
		least[i] = max(least[i], len(title.head))
	}
	return full, least
}

// nextToShrink returns the column that is the widest for its weight, among those that exceed their
// least width. There must be such a column.
func (l layout) nextToShrink(least layout) int {
	widest := -1
	for i, w := range l {
		if w <= least[i] {
			continue
		}
		// Cross-multiplying compares the ratios of width to weight without rounding.
		if widest < 0 || w*weights[widest] >= l[widest]*weights[i] {
			widest = i
		}
	}
	return widest
}

// draw returns the output for one line, omitting columns of width 0. Each cell is positioned
// absolutely, so a terminal that disagrees about the width of a character doesn't shift the rest of
// the line.
func (l layout) draw(cells line) string {
	var b strings.Builder
	column := 1 // terminals count from 1
	for i, w := range l {
		if w > 0 {
			fmt.Fprintf(&b, moveToColumn, column)
			b.WriteString(eraseRight)
			b.WriteString(cells[i].fit(w))
			column += w + gutter
		}
	}
	return b.String()
}
