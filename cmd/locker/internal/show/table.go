package show

import (
	"io"
	"strings"
)

// A Table aligns cells in columns. Unlike text/tabwriter, it allows for characters that take two
// terminal columns, or none. All rows must have the same number of cells.
type Table [][]string

// Add appends a row.
func (t *Table) Add(cells ...string) { *t = append(*t, cells) }

// Print writes the table, with at least two spaces between cells.
func (t Table) Print(w io.Writer) error {
	const gutter = 2
	if len(t) == 0 {
		return nil
	}

	lastColumn := len(t[0]) - 1
	widths := make([]int, lastColumn) // the last column is not padded
	for _, row := range t {
		for i := range widths {
			widths[i] = max(widths[i], Width(row[i]))
		}
	}

	for _, row := range t {
		var line strings.Builder
		for i, width := range widths {
			padding := width - Width(row[i]) + gutter
			line.WriteString(row[i] + strings.Repeat(" ", padding))
		}
		if _, err := io.WriteString(w, line.String()+row[lastColumn]+"\n"); err != nil {
			return err
		}
	}
	return nil
}
