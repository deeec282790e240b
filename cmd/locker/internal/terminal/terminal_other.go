//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package terminal

import (
	"os"
)

func ReaderGone(*os.File) bool { return false }
