package top

import (
	"fmt"
	"strings"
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
	gutter  = 2  // terminal columns between two cells
	minName = 10 // a narrower name is useless, so other columns are dropped first
)

// A cell is drawn as head+note+text+tail. If that is too wide, note is omitted and then text is
// shortened. Counts and ages belong in head or tail, which are never cut.
type cell struct{ head, note, text, tail string }

type line [numColumns]cell

var titles = line{{head: "NAME"}, {head: "HOLDER"}, {head: "HELD"}, {head: "WAITING"}, {head: "RENEWED"}, {head: "LAST RUN"}}

// weights are the proportions in which the columns share a narrow screen.
var weights = [numColumns]int{nameColumn: 4, holderColumn: 4, heldColumn: 1, waitingColumn: 3, renewedColumn: 1, lastRunColumn: 1}

// dropOrder lists the columns that a narrow screen can do without, the least important one first.
var dropOrder = []int{lastRunColumn, heldColumn, waitingColumn, renewedColumn, holderColumn}

func (c cell) fixedWidth() int { return textWidth(c.head) + textWidth(c.tail) }

func (c cell) fit(columns int) string {
	if whole := c.head + c.note + c.text + c.tail; textWidth(whole) <= columns {
		return whole
	}
	text := c.head + shorten(c.text, columns-c.fixedWidth()) + c.tail
	if textWidth(text) > columns {
		return ellipsis
	}
	return text
}

// A layout holds the width of each column, or 0 for a column that is omitted.
type layout [numColumns]int

func (l layout) total() int {
	n := -gutter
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
			fixed, text := c.fixedWidth(), min(textWidth(c.note+c.text), width)
			full[i], least[i] = max(full[i], fixed+text), max(least[i], fixed+min(text, 1))
		}
	}
	least[nameColumn] = max(least[nameColumn], min(full[nameColumn], minName))
	for i, title := range titles {
		if i != lastRunColumn || full[i] > 0 { // without jobs, the space is better spent on names
			full[i], least[i] = max(full[i], title.fixedWidth()), max(least[i], title.fixedWidth())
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
	column := 1
	for i, w := range l {
		if w > 0 {
			fmt.Fprintf(&b, "\x1b[%dG%s%s", column, eraseRight, cells[i].fit(w))
			column += w + gutter
		}
	}
	return b.String()
}
