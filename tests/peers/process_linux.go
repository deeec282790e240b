package main

import (
	"os/exec"
	"syscall"
)

// dieWithParent has the kernel send sig to the process when this program exits, even if it crashes.
// It also moves the process to a new process group, so that Ctrl-C leaves the shutdown to us.
func dieWithParent(cmd *exec.Cmd, sig syscall.Signal) {
	attrs := attributes(cmd)
	attrs.Pdeathsig = sig
	attrs.Setpgid = true
}
