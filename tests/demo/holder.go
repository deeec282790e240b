package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"

	"github.com/PumpkinSeed/locker"
)

// hold is the main function of the child process that the demo kills. It acquires a lock, prints
// the fencing token, and holds the lock until its standard input is closed, so it exits if the demo
// does.
func hold(endpoints []string, name string) error {
	client, err := locker.New(endpoints, timeout, shortTTL, context.Background())
	if err != nil {
		return err
	}

	report := client.Lock(name, "holder", nil)
	if report.Msg != locker.Success {
		return errors.Join(fmt.Errorf("lock: %s", report.Msg), report.Err, client.Close())
	}
	fmt.Println(report.Token)

	_, err = io.Copy(io.Discard, os.Stdin)
	return errors.Join(err, client.Close())
}

// startHolder starts a child process that holds a lock, and returns the process and its fencing
// token. The caller must kill the process and wait for it.
func startHolder(ctx context.Context, endpoints string, name string) (*exec.Cmd, int64, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, 0, err
	}

	cmd := exec.CommandContext(ctx, self, "holder", endpoints, name)
	cmd.Stderr = os.Stderr
	if _, err := cmd.StdinPipe(); err != nil { // stays open until Wait, or until the demo exits
		return nil, 0, err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return nil, 0, err
	}
	if err := cmd.Start(); err != nil {
		return nil, 0, err
	}

	var token int64
	if _, err := fmt.Fscan(stdout, &token); err != nil {
		cmd.Process.Kill()
		exitErr := cmd.Wait()
		err = fmt.Errorf("the child process did not acquire the lock: %w", err)
		return nil, 0, errors.Join(err, exitErr)
	}
	return cmd, token, nil
}
