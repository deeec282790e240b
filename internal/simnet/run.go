package simnet

import (
	"fmt"
	"reflect"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// longest is the limit on a test's duration in virtual time.
const longest = 3 * time.Hour

// Run calls f in virtual time. If f blocks forever, Run aborts the process and reports where.
//
// Without Run, such a test would hang until go test times out, because a client's keepalives
// prevent synctest from detecting a deadlock.
func Run(t *testing.T, f func(t *testing.T)) {
	synctest.Test(t, func(t *testing.T) {
		watchdog := time.AfterFunc(longest, func() {
			Abort(t, fmt.Sprintf("the test has not ended after %v in virtual time", longest))
		})
		t.Cleanup(func() { watchdog.Stop() }) // runs after all other cleanups

		f(t)
	})
}

// Abort crashes the process because a test is stuck. It prints the reason and the test's location.
func Abort(t *testing.T, why string) {
	const maxStackBytes = 4 << 20
	stacks := make([]byte, maxStackBytes)
	n := runtime.Stack(stacks, true /* all goroutines */)

	location := testLines(string(stacks[:n]))
	abort(fmt.Sprintf("%s: %s\n\nThe test is in:\n%s\n", t.Name(), why, location))
}

var abort = func(message string) { panic(message) } // replaced by this package's test

var testLine = regexp.MustCompile(`(?m)^\t(.*_test\.go:\d+)`)

// testLines returns the test goroutine's stack frames that are in test files, innermost first.
func testLines(stacks string) string {
	var lines []string
	for stack := range strings.SplitSeq(stacks, "\n\n") {
		if !runsTestInBubble(stack) {
			continue
		}
		for _, m := range testLine.FindAllStringSubmatch(stack, -1) {
			lines = append(lines, "\t"+m[1])
		}
	}
	return strings.Join(lines, "\n")
}

// runsTestInBubble reports whether a stack belongs to the goroutine that runs a test inside a
// bubble, rather than to the one that started the bubble and waits for it.
func runsTestInBubble(stack string) bool {
	header, _, _ := strings.Cut(stack, "\n")
	inBubble := strings.Contains(header, "synctest bubble")
	startedBubble := strings.Contains(header, "synctest.Run")
	return inBubble && !startedBubble && strings.Contains(stack, "testing.tRunner")
}

// Complete returns config, and fails the test if any of its fields is zero. This catches a newly
// added field, which would otherwise be zero in every test.
func Complete[T any](t *testing.T, config T) T {
	t.Helper()
	v := reflect.ValueOf(config)
	for i := range v.NumField() {
		if v.Field(i).IsZero() {
			t.Fatalf("the tests must set the field %s of %T", v.Type().Field(i).Name, config)
		}
	}
	return config
}
