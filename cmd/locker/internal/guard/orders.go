//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"bufio"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// An order is a one-line message from `locker run` to the guard.
type order struct {
	deadline  time.Duration  // when to kill the command, by proc.Clock; 0 means now
	signal    syscall.Signal // signal to forward to the command's process group, or 0
	terminate int            // 1 to send SIGTERM to all descendants
}

// An inbox receives the guard's orders.
type inbox struct {
	fd           int // the socket, or -1 once it has been read to its end
	lines        *bufio.Reader
	childChanged *os.File // a pipe that becomes readable when a child exits or stops
}

func newInbox(socket *os.File) (*inbox, error) {
	childChanged, pipe, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	sigchld := make(chan os.Signal, 1)
	signal.Notify(sigchld, unix.SIGCHLD)
	go func() {
		for range sigchld {
			pipe.Write([]byte{0})
		}
	}()
	return &inbox{int(socket.Fd()), bufio.NewReader(socket), childChanged}, nil
}

// ready blocks until an order arrives, a child changes state, or wait elapses. It reports whether
// the socket is readable, with either an order or EOF.
func (i *inbox) ready(wait time.Duration) bool {
	if i.lines.Buffered() > 0 {
		return true
	}
	files := []unix.PollFd{{Fd: int32(i.fd), Events: unix.POLLIN}, {Fd: int32(i.childChanged.Fd()), Events: unix.POLLIN}}
	unix.Poll(files, int(wait.Milliseconds()))
	if files[1].Revents != 0 {
		i.childChanged.Read(make([]byte, 100))
	}
	return files[0].Revents != 0
}

// next blocks until it has read an order. It fails if `locker run` has exited.
func (i *inbox) next() (o order, err error) {
	_, err = fmt.Fscanln(i.lines, (*int64)(&o.deadline), (*int)(&o.signal), &o.terminate)
	return o, err
}
