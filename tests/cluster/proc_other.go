//go:build !linux

package main

import (
	"context"
	"errors"
	"net"
	"os/exec"
)

var errLinuxOnly = errors.New("only on Linux")

// dieWithParent does nothing, so the members keep running if this process is killed with SIGKILL.
func dieWithParent(*exec.Cmd) {}

func (m *member) freeze(context.Context) error { return errLinuxOnly }

func (m *member) thaw(context.Context) error { return errLinuxOnly }

func dialedBy(net.Conn, []*member) int { return -1 }
