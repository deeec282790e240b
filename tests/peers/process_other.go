//go:build !linux

package main

import (
	"os/exec"
	"syscall"
)

// dieWithParent does nothing outside Linux, so the process survives if this program is killed.
func dieWithParent(*exec.Cmd, syscall.Signal) {}
