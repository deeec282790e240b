package main

import (
	"fmt"
	"runtime/debug"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
)

var versionCommand = command{
	name:    "version",
	offline: true,
	summary: "print the version",
	description: `
Prints the version of locker and the Go version it was built with.`,
	setUp: func(*invocation) func([]string) error { return printVersion },
}

func printVersion(args []string) error {
	if len(args) > 0 {
		return exit.Usagef("locker version takes no arguments")
	}

	info, _ := debug.ReadBuildInfo() // always available in a module build
	_, err := fmt.Println("locker", info.Main.Version, info.GoVersion)
	return err
}
