package top

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

// This file emulates a terminal, so that tests can check what a frame looks like.

// controlSequence matches the ANSI sequences that top uses to move the cursor and to erase.
var controlSequence = regexp.MustCompile(`^\x1b\[(\d*)([GHJK])`)

// paint returns the lines that a terminal shows after a frame, without trailing spaces.
func paint(t *testing.T, frame string, width int) (lines []string) {
	t.Helper()
	for text := range strings.SplitSeq(frame, "\r\n") {
		line := terminalLine{cells: make([]string, width)}
		err := line.write(text)
		if err != nil {
			t.Fatalf("%v: %q", err, frame)
		}
		lines = append(lines, strings.TrimRight(strings.Join(line.cells, ""), " "))
	}

	if last := len(lines) - 1; lines[last] == "" {
		return lines[:last]
	}
	return lines
}

// A terminalLine emulates one line of a terminal.
type terminalLine struct {
	cells  []string // one for each column
	cursor int      // index of the next cell to write
}

// write interprets text. It fails if the text overflows the line or has a stray control character.
func (l *terminalLine) write(text string) error {
	for text != "" {
		if match := controlSequence.FindStringSubmatch(text); match != nil {
			sequence, argument, command := match[0], match[1], match[2]
			l.control(command, argument)
			text = text[len(sequence):]
			continue
		}

		r, size := utf8.DecodeRuneInString(text)
		err := l.print(r)
		if err != nil {
			return err
		}
		text = text[size:]
	}
	return nil
}

// control applies a control sequence.
func (l *terminalLine) control(command, argument string) {
	switch command {
	case "G":
		column, _ := strconv.Atoi(argument)
		l.cursor = column - 1

	case "J", "K":
		// As on a real terminal, the cursor stays on the last column after writing to it, so an
		// erase that follows removes that character.
		for i := min(l.cursor, len(l.cells)-1); i < len(l.cells); i++ {
			l.cells[i] = " "
		}
	}
}

// print puts a character at the cursor.
func (l *terminalLine) print(r rune) error {
	width := show.Width(string(r))
	if unicode.IsControl(r) || l.cursor+width > len(l.cells) {
		return fmt.Errorf("%q doesn't belong in column %d of %d", r, l.cursor+1, len(l.cells))
	}

	if width == 0 {
		l.cells[max(0, l.cursor-1)] += string(r) // it combines with the previous character
		return nil
	}

	l.cells[l.cursor+width-1] = "" // a wide character also covers the next cell
	l.cells[l.cursor] = string(r)
	l.cursor += width
	return nil
}

// gutters matches the gaps between the cells of a table.
var gutters = regexp.MustCompile(`  +`)

// squeeze reduces the gaps between cells to "|".
func squeeze(lines []string) (squeezed []string) {
	for _, l := range lines {
		squeezed = append(squeezed, gutters.ReplaceAllString(l, "|"))
	}
	return squeezed
}
