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
	"github.com/PumpkinSeed/locker/internal/keys"
)

var getCommand = command{
	name: "get", synopsis: "[-json] NAME",
	summary: "print the value of a lock, which names its holder",
	description: `
Prints the value that the holder has given the lock, and a newline. If readers hold it, each of them
has a line. On a terminal a value with control characters is quoted. The exit status is 1 if the
lock is free.`,
	setUp: func(in *invocation) func([]string) error {
		asJSON := in.own.Bool("json", false, "for scripts")
		return func(args []string) error {
			return in.withName(args, func(c *conn, name string) error {
				return get(c, name, *asJSON)
			})
		}
	},
}

func get(c *conn, name string, asJSON bool) error {
	if job, isTick := strings.CutSuffix(name, tickSuffix); isTick && !asJSON && isTerminal(os.Stdout) { // people read local times
		if run, err := lastRun(context.Background(), c, job); err == nil && !run.tick.IsZero() {
			text := shownTick(run.tick)
			if !run.ended.IsZero() {
				text += ", finished " + run.String()
			}
			_, err = fmt.Println(text)
			return err
		}
	}
	value, err := c.locks.Get(name)
	holders := []holder{{Holder: locker.Holder{Value: value}}}
	if errors.As(err, new(locker.LockNotFound)) {
		free := err
		if holders, _, err = holdersOf(context.Background(), c.locks, keys.Door(name)); err == nil && len(holders) == 0 {
			return hint(c, name, free)
		}
	}
	for _, h := range holders {
		if err == nil {
			err = printValue(name, h, asJSON)
		}
	}
	return err
}

func printValue(name string, h holder, asJSON bool) error {
	if asJSON {
		return json.NewEncoder(os.Stdout).Encode(struct {
			Name  string `json:"name"`
			Value string `json:"value"`
			Mode  string `json:"mode,omitempty"`
		}{name, h.Value, h.mode})
	}
	value := h.Value
	if isTerminal(os.Stdout) && strings.ContainsFunc(value, func(r rune) bool { return !strconv.IsPrint(r) }) {
		value = strconv.Quote(value)
	}
	_, err := fmt.Println(value)
	return err
}

// hint adds to the error for a free lock that there is a semaphore of the same name, or locks with
// similar names.
func hint(c *conn, name string, free error) error {
	if slots, err := c.locks.Holders(context.Background(), keys.SlotQueue(name)); err == nil && len(slots) > 0 {
		return fmt.Errorf("%w; to see the slots of the semaphore: locker list %s", free, word(name))
	}
	return fmt.Errorf("%w%s", free, similar(c, name))
}

// isTerminal reports whether a file is a terminal, or a similar device.
func isTerminal(file *os.File) bool {
	info, err := file.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0
}
