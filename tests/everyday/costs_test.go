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
		{"connect", func(*trial, func()) error { return nil }},
		{"second minute, idle", func(_ *trial, reset func()) error { return secondMinute(reset) }},
		{"second minute, holding", func(t *trial, reset func()) error {
			if r := t.client.Lock(t.newName(), ours, nil); r.Err != nil {
				return r.Err
			}
			return secondMinute(reset)
		}},
		{"second minute, after a release", func(t *trial, reset func()) error {
			if err := t.client.Lock(t.newName(), ours, nil).Unlock(); err != nil {
				return err
			}
			return secondMinute(reset)
		}},
		{"second minute, waiting", func(t *trial, reset func()) error {
			t.call = call{rival: lock, use: func(u *use) error { return u.hold(u.LockWait(u.ctx, u.name, ours, nil)) }}
			if _, err := t.begin(t.client, t.rival); err != nil {
				return err
			}
			return secondMinute(reset)
		}},
	}
	for _, c := range calls {
		all = append(all, cost{c.name, func(t *trial, reset func()) error {
			reset()
			t.call = c
			u, err := t.begin(t.client, t.rival)
			if err != nil {
				return err
			}
			time.Sleep(quiesce)
			return u.finish()
		}})
	}
	return all
}

// quiesce is the virtual time in which a call's background requests finish.
const quiesce = 200 * time.Millisecond

func secondMinute(reset func()) error {
	time.Sleep(time.Minute + quiesce)
	reset()
	time.Sleep(time.Minute - quiesce)
	return nil
}

func TestCosts(t *testing.T) {
	var text strings.Builder
	text.WriteString(costsHeader)
	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	for _, ttl := range ttls {
		fmt.Fprintf(table, "\nTTL %v", ttl)
		for _, setup := range virtualSetups(situation{}) {
			fmt.Fprint(table, "\t", setup.name)
		}
		fmt.Fprintln(table)
		for _, cost := range costs() {
			fmt.Fprint(table, cost.name)
			for _, setup := range virtualSetups(situation{}) {
				fmt.Fprint(table, "\t", cost.count(t, setup, ttl))
			}
			fmt.Fprintln(table)
		}
	}
	table.Flush()
	if *update {
		require.NoError(t, os.WriteFile("testdata/costs.txt", []byte(text.String()), 0o666))
	}
	checkedIn, err := os.ReadFile("testdata/costs.txt")
	require.NoError(t, err)
	require.Equal(t, string(checkedIn), text.String())
}

func (c cost) count(t *testing.T, setup setup, ttl time.Duration) (cell string) {
	simnet.Run(t, func(t *testing.T) {
		cluster := newVirtualCluster(t, situation{})
		w := newWorld(t, cluster, setup.auth)
		w.rival = w.connectRival(bystanders, time.Minute)
		trial := &trial{world: w, setup: setup, ttl: ttl}
		require.NoError(t, trial.connect())
		require.NoError(t, c.measure(trial, func() { cluster.take(cluster.sent) }))
		time.Sleep(quiesce)
		sent, requests := cluster.take(cluster.sent), 0
		for _, n := range sent {
			requests += n
		}
		logins := sent["Authenticate"]
		cell = fmt.Sprintf("%d+%d", requests-logins, logins)
		t.Logf("%s, %s, TTL %v: %v", c.name, setup.name, ttl, sent)
	})
	return cell
}
