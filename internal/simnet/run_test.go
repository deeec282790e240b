package simnet

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A test that blocks while a timer keeps firing is aborted, with the line where it blocks.
func TestRun_Blocks(t *testing.T) {
	blocked := make(chan string, 1)
	abort = func(message string) { blocked <- message }
	defer func() { abort = func(message string) { panic(message) } }()

	Run(t, func(t *testing.T) {
		ticker := time.NewTicker(time.Minute)
		defer ticker.Stop()
		for len(blocked) == 0 {
			<-ticker.C
		}
	})

	message := <-blocked
	require.Contains(t, message, "TestRun_Blocks: the test has not ended after 3h0m0s in virtual time")
	require.Regexp(t, `The test is in:\n\t.*run_test.go:20\n$`, message)
}
