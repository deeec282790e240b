// Package terminal detects terminals, moves process groups to the foreground, and provides a
// full-screen mode.
package terminal

import (
	"os"

	"golang.org/x/term"
)

// Is reports whether a file is a terminal.
func Is(file *os.File) bool { return term.IsTerminal(int(file.Fd())) }
