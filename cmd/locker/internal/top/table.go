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

var titles = line{{head: "NAME"}, {head: "HOLDER"}, {head: "HELD"}, {head: "WAITING"}, {head: "RENEWED"}, {head: "LAST RUN"}}

// weights are the proportions in which the columns share a narrow screen.
var weights = [numColumns]int{nameColumn: 4, holderColumn: 4, heldColumn: 1, waitingColumn: 3, renewedColumn: 1, lastRunColumn: 1}

// leastText is how far the text in each column may be shortened before another column is dropped.
var leastText = [numColumns]int{nameColumn: minName, holderColumn: 1, waitingColumn: minWaiter}

// dropOrder lists the columns that a narrow screen can do without, the least important one first.
var dropOrder = []int{lastRunColumn, heldColumn, waitingColumn, renewedColumn, holderColumn}

func (c cell) fit(columns int) string {
	if whole := c.head + c.note + c.text + c.tail; show.Width(whole) <= columns {
		return whole
	}
	if columns-show.Width(c.head+c.tail) < min(show.Width(c.text), minWaiter) {
		c.tail = ""
	}
	text := c.head + show.Shorten(c.text, columns-show.Width(c.head+c.tail)) + c.tail
	if show.Width(text) > columns {
		return show.Ellipsis
	}
	return text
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

// newLayout fits the titles and lines into the width of the screen.
func newLayout(lines []line, width int) layout {
	var full, least layout
	for _, l := range lines {
		for i, c := range l {
			head, text := show.Width(c.head), min(show.Width(c.note+c.text), width)
			full[i], least[i] = max(full[i], head+text+show.Width(c.tail)), max(least[i], head+min(text, leastText[i]))
		}
	}
	for i, title := range titles {
		if i != lastRunColumn || full[i] > 0 { // without jobs, the space is better spent on names
			full[i], least[i] = max(full[i], len(title.head)), max(least[i], len(title.head))
		}
	}
	for _, i := range dropOrder {
		if least.total() > width {
			full[i], least[i] = 0, 0
		}
	}
	least[nameColumn] = min(least[nameColumn], width)
	for full.total() > width {
		widest := -1
		for i, w := range full {
			if w > least[i] && (widest < 0 || w*weights[widest] >= full[widest]*weights[i]) {
				widest = i
			}
		}
		full[widest]--
	}
	return full
}

// draw returns the output for one line. Each cell is positioned absolutely, so a terminal that
// disagrees about the width of a character doesn't shift the rest of the line.
func (l layout) draw(cells line) string {
	var b strings.Builder
	column := 1 // terminals count from 1
	for i, w := range l {
		if w > 0 {
			fmt.Fprintf(&b, "\x1b[%dG%s%s", column, eraseRight, cells[i].fit(w))
			column += w + gutter
		}
	}
	return b.String()
}
