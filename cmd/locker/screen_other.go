//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package main

import "errors"

func top(*connection, string) error {
	return errors.New("top needs a terminal of Unix; locker list shows the locks once")
}
