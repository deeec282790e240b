package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
)

// holderEnv is the environment variable that turns this program into a child process that only
// holds a lock. Its value is a JSON-encoded holderConfig.
const holderEnv = "PEERS_HOLDER"

type holderConfig struct {
	Backends backends
	Peer     int // an index into peersOf(Backends)
}

// crash measures how long a waiter takes to acquire a lock after its holder is killed. The peers
// run concurrently, since they do little but wait.
func crash(ctx context.Context, peers []peer, b backends) error {
	seconds := make([]float64, len(peers))
	g, ctx := errgroup.WithContext(ctx)
	for i, p := range peers {
		g.Go(func() error {
			took, err := killHolder(ctx, p, b)
			if err != nil {
				return fmt.Errorf("killed holder: %v: %w", p, err)
			}
			seconds[i] = took.Seconds()
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}

	t := table{
		title: "Time until a killed holder's lock is free, in seconds (lower is better)",
		note: fmt.Sprintf("The holder gets SIGKILL halfway between two renewals, when %v of the %v TTL remains. Its kernel closes its connections, which would not happen if the host failed. One sample.",
			ttl()-renewal()/2, ttl()),
		peers: peers,
	}
	t.add("seconds", "%.1f", seconds)
	t.print()
	return nil
}

// killHolder starts a process that holds a lock, kills it, and times a waiter from that moment.
func killHolder(ctx context.Context, p peer, b backends) (time.Duration, error) {
	clients, err := p.open(ctx, 1)
	if err != nil {
		return 0, err
	}
	defer closeAll(clients)

	holder, err := startHolder(ctx, holderConfig{Backends: b, Peer: p.id})
	if err != nil {
		return 0, fmt.Errorf("start holder: %w", err)
	}
	defer holder.Wait()
	defer holder.Process.Kill()

	var killed, acquired time.Time
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		betweenRenewals := renewal() * 3 / 2
		if err := sleep(ctx, betweenRenewals); err != nil {
			return err
		}
		killed = time.Now()
		return holder.Process.Kill()
	})
	g.Go(func() error {
		l := clients[0].newLock(p.key("crash"))
		if err := l.acquire(ctx); err != nil {
			return fmt.Errorf("acquire: %w", err)
		}
		acquired = time.Now()
		return l.release(ctx)
	})
	if err := g.Wait(); err != nil {
		return 0, err
	}

	if acquired.Before(killed) {
		return 0, errTwoHolders
	}
	return acquired.Sub(killed), nil
}

// startHolder starts a child process and returns once it holds the lock.
func startHolder(ctx context.Context, config holderConfig) (*exec.Cmd, error) {
	program, err := os.Executable()
	if err != nil {
		return nil, err
	}
	encoded, err := json.Marshal(config)
	if err != nil {
		return nil, err
	}

	cmd := exec.CommandContext(ctx, program, os.Args[1:]...)
	cmd.Env = append(os.Environ(), holderEnv+"="+string(encoded))
	cmd.Stderr = os.Stderr
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	dieWithParent(cmd, syscall.SIGKILL)
	if err := cmd.Start(); err != nil {
		return nil, err
	}

	if _, err := bufio.NewReader(stdout).ReadString('\n'); err != nil {
		cmd.Process.Kill()
		cmd.Wait()
		return nil, err
	}
	return cmd, nil
}

// hold runs in the child process. It acquires the lock, prints a line, and holds the lock until the
// process is killed or the context is done.
func hold(ctx context.Context) error {
	var config holderConfig
	if err := json.Unmarshal([]byte(os.Getenv(holderEnv)), &config); err != nil {
		return fmt.Errorf("%s: %w", holderEnv, err)
	}

	p := peersOf(config.Backends)[config.Peer]
	clients, err := p.open(ctx, 1)
	if err != nil {
		return err
	}
	defer closeAll(clients)

	g, ctx := errgroup.WithContext(ctx)
	l := clients[0].newLock(p.key("crash"))
	if err := keep(ctx, g, l); err != nil {
		return err
	}
	fmt.Println("held")

	<-ctx.Done()
	return g.Wait()
}
