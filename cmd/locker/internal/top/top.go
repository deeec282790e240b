//go:build linux || darwin || freebsd || openbsd || dragonfly

package top

import (
	"context"
	"os"
	"os/signal"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const (
	frameInterval = time.Second     // between two frames, if no key is pressed
	leaseInterval = 2 * time.Second // between two reads of the leases on the screen

	// restShare bounds the load of a view with thousands of locks that change all the time. After a
	// read of all keys, or an update, that took d, the next one begins after restShare*d at the
	// earliest.
	restShare = 20
)

// Run shows locks until it is ended.
func Run(settings *connect.Settings, prefix string) error {
	c, err := settings.Connect(context.Background(), connect.ReadTTL)
	if err != nil {
		return err
	}
	defer c.Close()
	defer c.Etcd.Await()()
	v := newView(prefix)
	signals := make(chan os.Signal, 16)
	signal.Notify(signals, unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT, unix.SIGTSTP, unix.SIGWINCH)
	defer signal.Stop(signals)
	s, err := terminal.OpenScreen()
	if err != nil {
		return err
	}
	defer func() {
		if s != nil { // otherwise the terminal has gone while this program was suspended
			s.Close()
		}
	}()

	changes := syncutil.NewMailbox[etcd.Event]()
	defer c.Etcd.Watch(prefix, etcd.WatchOptions{Prefix: true}, changes.Add).Close()
	opened := changes.Added // later a frame has the changes of a second
	p := newPoller(c, prefix)
	defer p.stop()
	ticks := time.NewTicker(frameInterval)
	defer ticks.Stop()
	for {
		width, height := s.Size()
		if err := s.Write(v.frame(width, height, time.Now())); err != nil {
			return err
		}
		var err error
		select {
		case <-opened:
			opened = nil
			err = p.poll(v, changes.Take())
		case <-ticks.C:
			err = p.poll(v, changes.Take())
		case a := <-p.answers:
			err = p.note(v, a)
		case typed := <-s.Typed:
			if v.press(typed) {
				return nil
			}
		case signal := <-signals:
			switch signal {
			case unix.SIGWINCH:
			case unix.SIGINT:
				return nil
			case unix.SIGTSTP:
				s.Close()
				unix.Kill(os.Getpid(), unix.SIGSTOP)
				s, err = terminal.OpenScreen()
			default:
				return exit.BySignal(signal.(syscall.Signal))
			}
		}
		if err != nil {
			return c.Explain(err)
		}
	}
}
