package everyday

import (
	"crypto/sha256"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/simnet"
)

var printTraffic = flag.Bool("print-traffic", false, "make TestReplay print the hash of its traffic instead of comparing it")

// A cell sends the same bytes at the same times, whatever ran before it and in every process. The
// bytes matter because HTTP/2 compresses headers, so their content decides when a buffer is full,
// and therefore which goroutine runs next.
func TestReplay(t *testing.T) {
	if !simnet.Repeatable() {
		t.Skip("needs the overlay from tests/replay")
	}

	first := hashTraffic(t)
	if *printTraffic {
		fmt.Println(first)
		return
	}

	second := hashTraffic(t)
	require.Equal(t, first, second, "the traffic differs in a second run")

	args := []string{"-test.run=^TestReplay$", "-print-traffic", fmt.Sprint("-seed=", *seed)}
	other := exec.CommandContext(t.Context(), os.Args[0], args...)
	output, err := other.CombinedOutput()
	require.NoError(t, err, "%s", output)
	require.Contains(t, string(output), first, "the traffic differs in another process")
}

// hashTraffic replays a small cell, and returns a hash of what the clients under test sent, and
// when.
func hashTraffic(t *testing.T) string {
	s := situation{front: startProxy, begin: onFollower(freeze)}
	traffic := sha256.New() // needs no mutex, because a replay runs one goroutine at a time

	simnet.Replay(t.Name(), *seed, func() {
		simnet.Run(t, func(t *testing.T) {
			cluster := newVirtualCluster(t, s)
			cluster.front.tap = func(p []byte) { fmt.Fprintf(traffic, "%d %x\n", time.Now().UnixNano(), p) }

			w := newWorld(t, cluster, password)
			w.duration = defaultTTL

			var trials []*trial
			for _, setup := range virtualSetups(situation{passwordOnly: true}) {
				trials = append(trials, &trial{world: w, call: calls[0], setup: setup, ttl: defaultTTL})
			}
			w.run(s, trials)
		})
	})
	return fmt.Sprintf("%x", traffic.Sum(nil))
}
