package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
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
	return m.signalThreads(ctx, syscall.SIGSTOP, true /* stopped */)
}

// thaw undoes freeze.
func (m *member) thaw(ctx context.Context) error {
	m.frozen = false
	return m.signalThreads(ctx, syscall.SIGCONT, false /* stopped */)
}

// signalThreads sends a signal, and waits until all threads are stopped, or until none is.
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
			threadStopped := stateOf(stat) == 'T'
			if threadStopped != stopped {
				return false, nil
			}
		}
		return len(threads) > 0, nil
	})
}

// stateOf returns the state letter in the contents of a stat file in /proc.
func stateOf(stat []byte) byte {
	// The state follows the name, which is in parentheses and may contain parentheses.
	_, fields, _ := bytes.CutLast(stat, []byte(") "))
	return fields[0]
}

// dialedBy returns the index of the member that opened an accepted connection, or -1.
func dialedBy(accepted net.Conn, members []*member) int {
	socket := dialingSocket(accepted)
	if socket == "" {
		return -1
	}
	return slices.IndexFunc(members, func(m *member) bool { return m.hasOpen(socket) })
}

// dialingSocket returns the name that the other end of an accepted connection has in its process's
// /proc/PID/fd, or "" if it can't be found.
func dialingSocket(accepted net.Conn) (socket string) {
	table, err := os.Open("/proc/net/tcp")
	if err != nil {
		return ""
	}
	defer table.Close()

	const localColumn, remoteColumn, inodeColumn = 1, 2, 9
	local, remote := tableAddr(accepted.RemoteAddr()), tableAddr(accepted.LocalAddr())
	lines := bufio.NewScanner(table)
	for lines.Scan() {
		row := strings.Fields(lines.Text())
		if len(row) > inodeColumn && row[localColumn] == local && row[remoteColumn] == remote {
			socket = "socket:[" + row[inodeColumn] + "]"
		}
	}
	return socket
}

// hasOpen reports whether one of the member's file descriptors refers to the socket.
func (m *member) hasOpen(socket string) bool {
	dir := fmt.Sprintf("/proc/%d/fd", m.pid.Load())
	files, err := os.ReadDir(dir)
	if err != nil {
		return false // not running
	}

	return slices.ContainsFunc(files, func(file os.DirEntry) bool {
		name, err := os.Readlink(filepath.Join(dir, file.Name()))
		return err == nil && name == socket
	})
}

// tableAddr formats an IPv4 address as /proc/net/tcp does.
func tableAddr(a net.Addr) string {
	tcp := a.(*net.TCPAddr)
	return fmt.Sprintf("%08X:%04X", binary.NativeEndian.Uint32(tcp.IP.To4()), tcp.Port)
}
