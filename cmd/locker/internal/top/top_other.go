//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package top

import (
	"errors"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
)

// Run returns an error, because top requires a Unix terminal.
func Run(*connect.Settings, string) error {
	return errors.New("top is not supported on this platform: it requires a Unix terminal; use locker list instead")
}
