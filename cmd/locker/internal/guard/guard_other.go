//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package guard

import (
	"errors"
)

func Main([]string) error { return ErrUnsupported }

func Gate([]string) error { return ErrUnsupported }

// ErrUnsupported is returned on systems where the guard cannot run.
var ErrUnsupported = errors.New("run is not supported on this platform: it requires Unix process groups")
