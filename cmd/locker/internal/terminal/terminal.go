// Package terminal detects terminals, moves process groups to the foreground, and provides a
// full-screen mode.
package terminal

import (
	"os"
)

// Is reports whether a file is a terminal, or a similar device.
func Is(file *os.File) bool {
	info, err := file.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0
}
