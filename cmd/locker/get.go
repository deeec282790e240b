package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
	"github.com/PumpkinSeed/locker/internal/keys"
)

var getCommand = command{
	name: "get", synopsis: "[-json] NAME",
	summary: "print a lock's value, which identifies its holder",
	description: `
Prints the value that the holder stored in the lock, followed by a newline. If
readers hold the lock, prints one line per reader. On a terminal, a value that
contains control characters is quoted. Exits with status 1 if the lock is not
held.

For a job, NAME/.once holds the last completed tick, which is printed in local
time on a terminal and in UTC otherwise.`,
	setUp: func(in *invocation) func([]string) error {
		asJSON := in.ownFlags.Bool("json", false, "print one JSON object per holder")
		return func(args []string) error {
			return in.withName(args, func(c *connect.Conn, name string) error {
				return get(c, name, *asJSON)
			})
		}
	},
}

func get(c *connect.Conn, name string, asJSON bool) error {
	// On a terminal, show a job's tick in local time instead of as stored.
	if base, _ := keys.JobOf(name); name == keys.Tick(base) && !asJSON && terminal.Is(os.Stdout) {
		if j, err := state.Job(context.Background(), c, base); err == nil && !j.Tick.IsZero() {
			text := job.ShowTick(j.Tick)
			if j.Success.Tick.Equal(j.Tick) && !j.Success.Ended.IsZero() {
				text += ", finished " + j.LastSuccess()
			}
			_, err = fmt.Println(text)
			return err
		}
	}
	value, err := c.Locks.Get(name)
	holders := []state.Holder{{Holder: keys.Holder{Value: value}}}
	if errors.As(err, new(locker.LockNotFound)) {
		free := err
		if holders, _, err = state.HoldersOf(context.Background(), c, keys.Door(name)); err == nil && len(holders) == 0 {
			return state.Hint(c, name, free)
		}
	}
	for _, h := range holders {
		if err == nil {
			err = printValue(name, h, asJSON)
		}
	}
	return err
}

func printValue(name string, h state.Holder, asJSON bool) error {
	if asJSON {
		return json.NewEncoder(os.Stdout).Encode(struct {
			Name  string `json:"name"`
			Value string `json:"value"`
			Mode  string `json:"mode,omitempty"`
		}{name, h.Value, h.Mode})
	}
	value := h.Value
	if terminal.Is(os.Stdout) && strings.ContainsFunc(value, func(r rune) bool { return !strconv.IsPrint(r) }) {
		value = strconv.Quote(value)
	}
	_, err := fmt.Println(value)
	return err
}
