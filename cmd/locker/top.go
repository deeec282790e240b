package main

import (
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/top"
)

var topCommand = command{
	name: "top", synopsis: "[PREFIX]",
	summary: "show the locks of locker list live, as top shows processes",
	description: `
Shows who holds which lock and for how long, the first client that waits, when the holder has
renewed its lease, and when the job has finished. Locks for which most clients wait come first, then
those that are held for the longest time. >5m is a time since before locker top began. A holder that
is silent has died, stands still, or is cut off. The arrows, Page Up and Page Down scroll, and q
ends.`,
	setUp: func(in *invocation) func([]string) error {
		return func(args []string) error {
			if len(args) > 1 {
				return exit.Usagef("locker top takes one prefix, after its flags")
			}
			return top.Run(in.Settings, strings.Join(args, ""))
		}
	},
}
