//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package run

import (
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/guard"
)

// Run fails, because the guard is not supported on these systems.
func Run(*connect.Settings, Options, []string) error { return guard.ErrUnsupported }

func stopScriptOnInterrupt(f func() error) error { return f() }
