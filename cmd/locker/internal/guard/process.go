//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
)

// A Process is the handle through which `locker run` controls the guard.
type Process struct {
	cmd      *exec.Cmd
	socket   *os.File      // the socket to the guard; see Main
	Exited   chan struct{} // closed when the guard has exited
	Deadline time.Duration // the last deadline sent; 0 until the command is allowed to start
	spared   []int         // processes that predate the guard, as after exec in a script
	settings *unix.Termios // terminal settings before the command started; nil in the background
}

// Start starts a guard, which starts the command once it receives a deadline in the future. The
// command is sent over the socket instead of in the guard's arguments, so that `pkill -9 -f
// COMMAND` spares the guard, which can then kill the remaining processes.
func Start(argv, environment []string, leave bool) (*Process, error) {
	g := &Process{Exited: make(chan struct{}), settings: terminal.SettingsUnder(unix.Getpgrp())}
	if _, err := unix.Wait4(-1, nil, unix.WNOHANG, nil); err == nil {
		g.spared = proc.Family(0, nil)
	}
	if err := proc.AdoptOrphans(); err != nil {
		return nil, fmt.Errorf("start guard process: %w", err)
	}
	sockets, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM, 0)
	if err != nil {
		return nil, fmt.Errorf("start guard process: %w", err)
	}
	defer unix.Close(sockets[1]) // the guard inherits it
	unix.CloseOnExec(sockets[0])
	g.socket = os.NewFile(uintptr(sockets[0]), proc.GuardArg)
	program, err := proc.Self()
	if err == nil {
		g.cmd = exec.Command(program, proc.GuardArg, strconv.Itoa(sockets[1]))
		g.cmd.Args[0], g.cmd.Env = os.Args[0], environment
		g.cmd.Stdin, g.cmd.Stdout, g.cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
		// A separate process group shields the guard from signals sent to this process's group.
		g.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		// Wake the guard if it is stopped when this process dies.
		proc.SetParentDeathSignal(g.cmd.SysProcAttr, unix.SIGCONT)
		err = g.cmd.Start()
	}
	if err != nil {
		g.socket.Close()
		return nil, fmt.Errorf("start guard process: %w", err)
	}
	// SIGTTOU would stop this process if it wrote to the terminal from the background.
	signal.Ignore(unix.SIGTTOU)
	go func() {
		defer close(g.Exited)
		g.cmd.Wait()
	}()
	lines := fmt.Appendln(nil, leave, len(argv))
	for _, word := range argv {
		lines = fmt.Appendf(lines, "%q\n", word)
	}
	g.socket.Write(lines) // fails only if the guard has exited
	return g, nil
}

// Extend sets the time at which the guard kills the command.
func (g *Process) Extend(deadline time.Duration) {
	g.Deadline = deadline
	g.send(order{deadline: deadline})
}

// Pass forwards a signal to the command.
func (g *Process) Pass(s syscall.Signal) { g.send(order{deadline: g.Deadline, signal: s}) }

// Terminate sends SIGTERM to the command and all its descendants.
func (g *Process) Terminate() { g.send(order{deadline: g.Deadline, terminate: 1}) }

// send writes an order without blocking. It ignores errors, because a guard that gets no more
// orders kills the command at the last deadline it received.
func (g *Process) send(o order) {
	unix.SendmsgN(int(g.socket.Fd()), fmt.Appendln(nil, int64(o.deadline), int(o.signal), o.terminate), nil, nil, unix.MSG_DONTWAIT)
	g.cmd.Process.Signal(unix.SIGCONT) // in case the guard is stopped
}

// Result returns the command's outcome, which is nil if it exited with status 0. In that case,
// cutShort reports whether the guard had to terminate background jobs, as opposed to daemons.
// Result must be called after the guard has exited.
func (g *Process) Result() (cutShort bool, err error) {
	code := g.cmd.ProcessState.ExitCode()
	if code < 0 {
		return false, exit.Failure{Status: exit.Other, Text: "the command was killed because its guard process died: " + g.cmd.ProcessState.String()}
	}
	switch _, s, cutShort := g.responses(); {
	case code == 0:
		return cutShort, nil
	case s != 0:
		return false, exit.BySignal(s)
	}
	return false, exit.Failure{Status: code}
}

// responses returns what the guard has written to the socket; see [Main].
func (g *Process) responses() (group int, s syscall.Signal, cutShort bool) {
	text := make([]byte, 40)
	n, _, _ := unix.Recvfrom(int(g.socket.Fd()), text, unix.MSG_DONTWAIT)
	fmt.Sscan(string(text[:max(n, 0)]), &group, (*int)(&s), &cutShort)
	return group, s, cutShort
}

// killTimeout is how long `locker run` waits for killed processes to exit when the locks are lost
// anyway.
const killTimeout = 5 * time.Second

// Stop kills whatever remains of the command, and waits for the guard to exit.
func (g *Process) Stop() {
	g.send(order{}) // a zero deadline means kill now
	select {
	case <-g.Exited:
	case <-time.After(killTimeout):
		g.cmd.Process.Kill()
		<-g.Exited
	}

	if g.cmd.ProcessState.ExitCode() < 0 { // a signal killed the guard, so it could not clean up
		g.killAll()
	}
	g.socket.Close()
}

// killAll kills the command's processes in place of a guard that was itself killed.
func (g *Process) killAll() {
	group, _, _ := g.responses()
	defer terminal.TakeBack(group, unix.Getpgrp(), g.settings)
	for end := time.Now().Add(killTimeout); time.Now().Before(end); time.Sleep(time.Millisecond) {
		left := proc.Family(group, g.spared)
		if len(left) == 0 {
			return
		}
		for _, pid := range left {
			unix.Kill(pid, unix.SIGKILL)
			unix.Wait4(pid, nil, unix.WNOHANG, nil)
		}
	}
	show.Notice("gave up on processes that are stuck in the kernel and may still complete a write: %s", proc.NamesOf(proc.Family(group, g.spared)))
}
