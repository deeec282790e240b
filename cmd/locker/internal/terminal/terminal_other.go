//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package terminal

import (
	"os"
)

// ReaderGone always reports false on these systems.
func ReaderGone(*os.File) bool { return false }
