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

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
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

// newInbox returns an inbox that reads from the socket to `locker run`.
func newInbox(socket *os.File) (*inbox, error) {
	// Relay SIGCHLD to a pipe, so that a single poll can wait for both orders and children.
	pipeReader, pipeWriter, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	sigchld := make(chan os.Signal, 1)
	signal.Notify(sigchld, unix.SIGCHLD)
	go func() {
		for range sigchld {
			pipeWriter.Write([]byte{0})
		}
	}()

	return &inbox{
		fd:           int(socket.Fd()),
		lines:        bufio.NewReader(socket),
		childChanged: pipeReader,
	}, nil
}

// readCommand reads what [Process.sendCommand] has written.
func (i *inbox) readCommand() (argv []string, leaveRunning bool, err error) {
	// Only the last error matters, because after EOF all further reads fail too.
	var argc int
	_, err = fmt.Fscanln(i.lines, &leaveRunning, &argc)
	argv = make([]string, argc)
	for n := range argv {
		_, err = fmt.Fscanf(i.lines, "%q\n", &argv[n])
	}
	return argv, leaveRunning, err
}

// awaitDeadline reads orders until one has a deadline in the future, which allows the command to
// start. ok is false if the command must not start at all.
func (i *inbox) awaitDeadline() (deadline time.Duration, ok bool) {
	for proc.Clock() >= deadline {
		o, err := i.next()
		if err != nil {
			return 0, false // `locker run` has exited
		}
		if o.deadline == 0 || exit.IsExitRequest(o.signal, false /* running */) {
			return 0, false // the order is to kill the command, or asks it to exit
		}
		deadline = o.deadline
	}
	return deadline, true
}

// ready blocks until an order arrives, a child changes state, or the given time elapses. It reports
// whether the socket is readable, with either an order or EOF.
func (i *inbox) ready(wait time.Duration) bool {
	if i.lines.Buffered() > 0 {
		return true // poll doesn't see what has already been read from the socket
	}

	const socket, pipe = 0, 1
	files := []unix.PollFd{
		socket: {Fd: int32(i.fd), Events: unix.POLLIN},
		pipe:   {Fd: int32(i.childChanged.Fd()), Events: unix.POLLIN},
	}
	unix.Poll(files, int(wait.Milliseconds()))

	if files[pipe].Revents != 0 {
		// Drain the pipe so that the next poll blocks. Any bytes left over only wake it early.
		i.childChanged.Read(make([]byte, 100))
	}
	return files[socket].Revents != 0
}

// next blocks until it has read an order. It fails if `locker run` has exited.
func (i *inbox) next() (o order, err error) {
	_, err = fmt.Fscanln(i.lines, (*int64)(&o.deadline), (*int)(&o.signal), &o.terminate)
	return o, err
}
