//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package top

import (
	"errors"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
)

func Run(*connect.Settings, string) error {
	return errors.New("top needs a terminal of Unix; locker list shows the locks once")
}
