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
	name:     "get",
	synopsis: "[-json] NAME",
	summary:  "print a lock's value, which identifies its holder",
	description: `
Prints the value that the holder stored in the lock, followed by a newline. If
readers hold the lock, prints one line per reader. On a terminal, a value that
contains control characters is quoted. Exits with status 1 if the lock is not
held. If a key without a lease has the name of a read-write lock, such as the
data that it guards, that key is shown instead of the lock's holders.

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

// get prints the value of each holder of the named lock.
func get(c *connect.Conn, name string, asJSON bool) error {
	// The name may be JOB/.once, which stores the job's tick: the scheduled time of its last
	// completed run. On a terminal, show it in local time instead of as stored. If the key can't be
	// read as a tick, it is treated like any other.
	jobName, _ := keys.JobOf(name)
	if name == keys.Tick(jobName) && !asJSON && terminal.Is(os.Stdout) {
		j, err := state.Job(context.Background(), c, jobName)
		if err == nil && !j.Tick.IsZero() {
			return printTick(j)
		}
	}

	value, getErr := c.Locks.Get(name)
	if getErr == nil {
		return printValue(name, state.Holder{Value: value}, asJSON)
	}
	if !errors.As(getErr, new(locker.LockNotFound)) {
		return getErr
	}

	// No ordinary lock has this name, but a read-write lock may. Such a lock is looked up by its
	// door, the key that its waiters queue for.
	holders, _, err := state.HoldersOf(context.Background(), c, keys.Door(name))
	if err != nil {
		return err
	}
	if len(holders) == 0 {
		return state.Hint(c, name, getErr) // points to a semaphore or to similar names
	}
	for _, h := range holders {
		if err := printValue(name, h, asJSON); err != nil {
			return err
		}
	}
	return nil
}

// printTick prints a job's last completed tick, and when its run finished if that is known. A tick
// is the scheduled time that a run is for.
func printTick(j job.Job) error {
	text := job.ShowTick(j.Tick)

	// A tick can complete without a success, for example after a panic.
	succeeded := j.Success.Tick.Equal(j.Tick)
	if succeeded && !j.Success.Ended.IsZero() {
		text += ", finished " + j.LastSuccess()
	}

	_, err := fmt.Println(text)
	return err
}

// A jsonValue is a line of `locker get -json`.
type jsonValue struct {
	Name  string `json:"name"`
	Value string `json:"value"`
	Mode  string `json:"mode,omitempty"`
}

// printValue prints one holder's value on a line.
func printValue(name string, h state.Holder, asJSON bool) error {
	if asJSON {
		return json.NewEncoder(os.Stdout).Encode(jsonValue{Name: name, Value: h.Value, Mode: h.Mode})
	}

	// A script gets the exact value, but a terminal would interpret control characters.
	value := h.Value
	isUnprintable := func(r rune) bool { return !strconv.IsPrint(r) }
	if terminal.Is(os.Stdout) && strings.ContainsFunc(value, isUnprintable) {
		value = strconv.Quote(value)
	}

	_, err := fmt.Println(value)
	return err
}
