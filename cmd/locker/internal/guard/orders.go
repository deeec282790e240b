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

// An order is a line that `locker run` writes to the guard.
type order struct {
	deadline  time.Duration  // of proc.Clock: the command must have ended by then
	signal    syscall.Signal // to pass on to the process group of the command; 0 for none
	terminate int            // 1 if all descendants are to get SIGTERM
}

// An inbox has the orders for a guard.
type inbox struct {
	fd           int // the socket
	lines        *bufio.Reader
	childChanged *os.File // a pipe that can be read after a child has ended or stopped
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

// ready waits for an order, for the end of a child, or for the end of a time. It reports whether
// there is an order, or the end of all orders.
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

func (i *inbox) next() (o order, err error) {
	_, err = fmt.Fscanln(i.lines, (*int64)(&o.deadline), (*int)(&o.signal), &o.terminate)
	return o, err
}
