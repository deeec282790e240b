package everyday

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/simnet"
)

var update = flag.Bool("update", false, "rewrite testdata/costs.txt")

const costsHeader = `Messages that one client sends to a healthy cluster of three members, as requests+logins.
Requests include keepalives and watch requests. Each call starts on a new client, and includes the
release and the rival, if any, that calls_test.go gives it.

To accept a change, run: go test -C tests ./everyday -run TestCosts -update
`

// A cost is a row of the table. Its measure returns once the measured part is over; reset excludes
// what was sent so far.
type cost struct {
	name    string
	measure func(t *trial, reset func()) error
}

func costs() []cost {
	all := []cost{
		{name: "connect", measure: func(*trial, func()) error { return nil }},
		secondMinute("idle", func(*trial) error { return nil }),
		secondMinute("holding", func(t *trial) error {
			return t.client.Lock(t.newName(), ours, nil).Err
		}),
		secondMinute("after a release", func(t *trial) error {
			return t.client.Lock(t.newName(), ours, nil).Unlock()
		}),
		secondMinute("waiting", func(t *trial) error {
			t.call = call{rival: lock, use: holding(lockWait)}
			_, err := t.begin(t.client, t.rival)
			return err
		}),
	}

	for _, c := range calls {
		if !c.racy {
			all = append(all, cost{name: c.name, measure: c.measure})
		}
	}
	return all
}

// quiesce is the virtual time in which a call's background requests finish.
const quiesce = 200 * time.Millisecond

// secondMinute returns the cost of a client's second minute in the state that enter puts it in.
func secondMinute(state string, enter func(*trial) error) cost {
	measure := func(t *trial, reset func()) error {
		if err := enter(t); err != nil {
			return err
		}

		time.Sleep(time.Minute + quiesce)
		reset()
		time.Sleep(time.Minute - quiesce) // [cost.count] waits for the rest
		return nil
	}
	return cost{name: "second minute, " + state, measure: measure}
}

// measure runs the call from start to finish, and excludes the cost of connecting.
func (c call) measure(t *trial, reset func()) error {
	reset()
	t.call = c
	u, err := t.begin(t.client, t.rival)
	if err != nil {
		return err
	}

	time.Sleep(quiesce)
	return u.finish()
}

func TestCosts(t *testing.T) {
	const path = "testdata/costs.txt"
	measured := measureCosts(t)
	if *update {
		require.NoError(t, os.WriteFile(path, []byte(measured), 0o666))
	}

	checkedIn, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, string(checkedIn), measured)
}

// measureCosts returns a table for each TTL, with a row for each cost and a column for each setup.
func measureCosts(t *testing.T) string {
	const padding = 2
	var text strings.Builder
	text.WriteString(costsHeader)
	table := tabwriter.NewWriter(&text, 0, 0, padding, ' ', 0)
	columns := virtualSetups(situation{})

	for _, ttl := range ttls {
		fmt.Fprintf(table, "\nTTL %v", ttl)
		for _, setup := range columns {
			fmt.Fprint(table, "\t", setup.name)
		}
		fmt.Fprintln(table)

		for _, cost := range costs() {
			fmt.Fprint(table, cost.name)
			for _, setup := range columns {
				cell := cost.count(t, setup, ttl)
				fmt.Fprint(table, "\t", cell)
			}
			fmt.Fprintln(table)
		}
	}

	table.Flush()
	return text.String()
}

// count measures the cost on a new cluster, and formats it as requests+logins.
func (c cost) count(t *testing.T, setup setup, ttl time.Duration) (cell string) {
	simnet.Run(t, func(t *testing.T) {
		cluster := newVirtualCluster(t, situation{})
		w := newWorld(t, cluster, setup.auth)
		w.rival = w.connectRival(bystanders, time.Minute)
		trial := &trial{world: w, setup: setup, ttl: ttl}
		require.NoError(t, trial.connect())

		reset := func() { cluster.takeSent() }
		require.NoError(t, c.measure(trial, reset))
		time.Sleep(quiesce)

		sent := cluster.takeSent()
		requests := 0
		for _, n := range sent {
			requests += n
		}
		logins := sent["Authenticate"]
		cell = fmt.Sprintf("%d+%d", requests-logins, logins)
		t.Logf("%s, %s, TTL %v: %v", c.name, setup.name, ttl, sent)
	})
	return cell
}
