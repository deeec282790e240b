//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package guard

import (
	"errors"
)

func Main([]string) error { return ErrUnsupported }

func Gate([]string) error { return ErrUnsupported }

var ErrUnsupported = errors.New("run needs process groups and their signals, which this system has not: it could not keep its word")
