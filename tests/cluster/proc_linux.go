package main

import (
	"bufio"
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
)

// dieWithParent has the kernel kill cmd when the thread that started it exits.
func dieWithParent(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
}

// freeze sends SIGSTOP, and waits until all of the member's threads have stopped.
func (m *member) freeze(ctx context.Context) error {
	m.frozen = true
	return m.signalThreads(ctx, syscall.SIGSTOP, true)
}

// thaw undoes freeze.
func (m *member) thaw(ctx context.Context) error {
	m.frozen = false
	return m.signalThreads(ctx, syscall.SIGCONT, false)
}

func (m *member) signalThreads(ctx context.Context, sig syscall.Signal, stopped bool) error {
	if err := m.cmd.Process.Signal(sig); err != nil {
		return err
	}
	return poll(ctx, func() (bool, error) {
		threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", m.pid.Load()))
		if err != nil {
			return false, err
		}
		for _, thread := range threads {
			stat, err := os.ReadFile(thread)
			if err != nil {
				continue // the thread has exited
			}
			// The state follows the name, which is in parentheses and may contain parentheses.
			state := string(stat[strings.LastIndexByte(string(stat), ')')+2])
			if (state == "T") != stopped {
				return false, nil
			}
		}
		return len(threads) > 0, nil
	})
}

// dialedBy returns the index of the member that opened an accepted connection, or -1. It looks up
// the socket's inode in /proc/net/tcp, and then searches each member's file descriptors for it.
func dialedBy(accepted net.Conn, members []*member) int {
	table, err := os.Open("/proc/net/tcp")
	if err != nil {
		return -1
	}
	defer table.Close()
	local, remote := tableAddr(accepted.RemoteAddr()), tableAddr(accepted.LocalAddr())
	socket := ""
	for lines := bufio.NewScanner(table); lines.Scan(); {
		if f := strings.Fields(lines.Text()); len(f) > 9 && f[1] == local && f[2] == remote {
			socket = "socket:[" + f[9] + "]"
		}
	}
	for i, m := range members {
		dir := fmt.Sprintf("/proc/%d/fd", m.pid.Load())
		files, err := os.ReadDir(dir)
		if err != nil {
			continue // not running
		}
		for _, file := range files {
			if name, err := os.Readlink(filepath.Join(dir, file.Name())); err == nil && name == socket {
				return i
			}
		}
	}
	return -1
}

// tableAddr formats an IPv4 address as /proc/net/tcp does.
func tableAddr(a net.Addr) string {
	tcp := a.(*net.TCPAddr)
	return fmt.Sprintf("%08X:%04X", binary.NativeEndian.Uint32(tcp.IP.To4()), tcp.Port)
}
