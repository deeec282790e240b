package main

import (
	"context"
	"errors"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
)

var extendCommand = command{
	name:     "extend",
	synopsis: "-token N NAME",
	summary:  "restart the TTL of a lock from locker acquire",
	examples: acquireCommandExamples,
	description: `
Restarts the TTL of a detached lock, and prints nothing. Neither the length of
the TTL nor the fencing token changes. Use it to check that a script still
holds its lock, or call it in a loop to keep a lock with a short TTL.

Exits with status 74, and changes nothing, if the lock has expired, was
released, has any other token, or is not detached. After any other error, the
lock may still be held, and it is safe to retry.`,
	setUp: setUpExtend,
}

// setUpExtend defines the flags of `locker extend`, and returns the function that runs it.
func setUpExtend(in *invocation) func([]string) error {
	var token *int64 // nil without -token
	setToken := func(text string) error {
		n, err := parseToken(text)
		token = &n
		return err
	}
	in.ownFlags.Func("token", "the `number` that locker acquire printed (required)", setToken)

	return func(args []string) error {
		if token == nil {
			return exit.Usagef("-token is required; pass the number that locker acquire printed")
		}
		return in.withName(args, func(c *connect.Conn, name string) error {
			_, err := c.Locks.Extend(context.Background(), name, *token)
			if errors.Is(err, locker.ErrLost) {
				return explainLoss(c, name, err)
			}
			return c.Explain(err)
		})
	}
}

// explainLoss replaces err, which matches ErrLost, if name is that of a semaphore and not a lock.
func explainLoss(c *connect.Conn, name string, err error) error {
	text, isSemaphore := state.DescribeSemaphore(c, name)
	if !isSemaphore {
		return err
	}

	// A plain lock can have the same name, and err then describes its holder.
	if _, getErr := c.Locks.Get(name); getErr == nil {
		return err
	}
	return exit.Failure{Status: exit.Lost, Text: text}
}
