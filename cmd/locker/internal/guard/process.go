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

// A Process is the guard as `locker run` sees it.
type Process struct {
	cmd      *exec.Cmd
	orders   *os.File      // a socket: see Main
	Exited   chan struct{} // closed when the guard has ended
	Deadline time.Duration // that the guard has; 0 if the command was not allowed to begin
	spared   []int         // children that this process has inherited, as after exec in a script
	settings *unix.Termios // of the terminal before the command began; nil if it was in the background
}

// Start starts the guard of the command of a run. The command begins with the first order. It
// is not among the arguments of the guard. So `pkill -9 -f`, with the name of the command, spares
// the guard, which then ends what is left.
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
	g.orders = os.NewFile(uintptr(sockets[0]), proc.GuardArg)
	program, err := proc.Self()
	if err == nil {
		g.cmd = exec.Command(program, proc.GuardArg, strconv.Itoa(sockets[1]))
		g.cmd.Args[0], g.cmd.Env = os.Args[0], environment
		g.cmd.Stdin, g.cmd.Stdout, g.cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
		g.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}    // out of reach of signals to the group of `locker run`
		proc.SetParentDeathSignal(g.cmd.SysProcAttr, unix.SIGCONT) // the guard may be stopped then
		err = g.cmd.Start()
	}
	if err != nil {
		g.orders.Close()
		return nil, fmt.Errorf("start guard process: %w", err)
	}
	signal.Ignore(unix.SIGTTOU) // stops processes in the background that write to the terminal
	go func() {
		defer close(g.Exited)
		g.cmd.Wait()
	}()
	lines := fmt.Appendln(nil, leave, len(argv))
	for _, word := range argv {
		lines = fmt.Appendf(lines, "%q\n", word)
	}
	g.orders.Write(lines) // fails if the guard has ended
	return g, nil
}

// Extend sets the time at which the guard kills the command.
func (g *Process) Extend(deadline time.Duration) {
	g.Deadline = deadline
	g.send(order{deadline: deadline})
}

// Pass sends a signal to the command.
func (g *Process) Pass(s syscall.Signal) { g.send(order{deadline: g.Deadline, signal: s}) }

// End sends SIGTERM to the command and all its descendants.
func (g *Process) Terminate() { g.send(order{deadline: g.Deadline, terminate: 1}) }

// send writes an order. It does not wait, and ignores errors: a guard that reads no orders kills
// the command at the last deadline that it knows.
func (g *Process) send(o order) {
	unix.SendmsgN(int(g.orders.Fd()), fmt.Appendln(nil, int64(o.deadline), int(o.signal), o.terminate), nil, nil, unix.MSG_DONTWAIT)
	g.cmd.Process.Signal(unix.SIGCONT) // the guard may be stopped
}

// Result returns nil after the guard has ended if the command has succeeded.
func (g *Process) Result() error {
	switch code := g.cmd.ProcessState.ExitCode(); {
	case code < 0:
		return exit.Failure{Status: exit.Other, Text: "the command was killed because its guard process died: " + g.cmd.ProcessState.String()}
	case code > 0:
		if _, s := g.responses(); s != 0 {
			return exit.BySignal(s)
		}
		return exit.Failure{Status: code}
	}
	return nil
}

// answers returns what the guard has written: the process group of the command, and the signal that
// has ended the command, or 0.
func (g *Process) responses() (group int, s syscall.Signal) {
	text := make([]byte, 40)
	n, _, _ := unix.Recvfrom(int(g.orders.Fd()), text, unix.MSG_DONTWAIT)
	fmt.Sscan(string(text[:max(n, 0)]), &group, (*int)(&s))
	return group, s
}

// dying is how long `locker run` waits for the end of processes that it has killed, if the locks
// are lost anyway.
const killTimeout = 5 * time.Second

// Stop kills what is left of the command.
func (g *Process) Stop() {
	g.send(order{}) // a deadline that is over
	select {
	case <-g.Exited:
	case <-time.After(killTimeout):
		g.cmd.Process.Kill()
		<-g.Exited
	}
	if g.cmd.ProcessState.ExitCode() < 0 {
		g.killAll()
	}
	g.orders.Close()
}

// killAll does the work of a guard that was killed.
func (g *Process) killAll() {
	group, _ := g.responses()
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
