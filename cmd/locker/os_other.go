//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package main

import (
	"errors"
	"os"
)

func guard([]string) error { return errNoRun }

func gate([]string) error { return errNoRun }

var errNoRun = errors.New("run needs process groups and their signals, which this system has not: it could not keep its word")

func runUnderLocks(*connection, runOptions, []string) error { return errNoRun }

func readerGone(*os.File) bool { return false }

func heldByAncestors(string) []string { return nil }
