package top

import (
	"fmt"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// lifetimes holds what is known about each lease, by lease ID. Unread leases have no entry.
type lifetimes = map[int64]state.Lifetime

// line returns the cells of a row. expanded reports whether its slots are listed beneath it.
func (r *row) line(leases lifetimes, expanded bool, now time.Time) (l line) {
	renewed, unresponsive := renewal(r.leaseOwners(), leases)
	l[nameColumn].text = show.Word(r.name)
	l[holderColumn] = r.holderCell(unresponsive, expanded)
	l[renewedColumn].head = renewed
	l[lastRunColumn].head = lastRun(r.job, now)
	if r.kind == blocked {
		l[renewedColumn].head = "never"
	} else if len(r.holders) > 0 {
		l[heldColumn].head = r.holders[0].since.age(now)
	}
	if len(r.waiters) > 0 {
		first := r.waiters[0]
		l[waitingColumn] = cell{head: fmt.Sprintf("%d: ", len(r.waiters)), note: first.role(), text: show.Text(first.value)}
		if !first.since.at.IsZero() {
			l[waitingColumn].tail = " " + first.since.age(now)
		}
	}
	return l
}

// slotLine returns the cells for one holder of a semaphore.
func slotLine(c client, leases lifetimes, now time.Time) (l line) {
	l[nameColumn].head = fmt.Sprintf("  #%d", c.slot)
	l[holderColumn].text = show.Text(c.value)
	l[heldColumn].head = c.since.age(now)
	l[renewedColumn].head, _ = renewal([]client{c}, leases)
	return l
}

// role returns the word that precedes the value of a reader or a writer.
func (c client) role() string {
	switch c.mode {
	case state.Reading:
		return "reader "
	case state.Writing:
		return "writer "
	}
	return ""
}

// holderCell names the holder. A row with several holders shows their count, and names an
// unresponsive holder if there is one, or else the oldest.
func (r *row) holderCell(unresponsive *client, expanded bool) cell {
	named, count := unresponsive, ""
	if named == nil && len(r.holders) > 0 && r.kind != share {
		named = &r.holders[0]
	}
	switch n := len(r.holders); {
	case r.kind == share && r.partitions > 0:
		count = fmt.Sprintf("%d/%d", n, max(n, r.partitions))
		if unresponsive == nil { // 80 columns have no room for both the count and a name
			count += ", " + plural(len(r.replicas), "replica")
		}
	case r.kind == share:
		count = plural(len(r.replicas), "replica")
	case n == 0 && len(r.waiters) == 0 && r.job.Success.Value != "":
		return cell{head: "last: ", text: show.Text(r.job.Success.Value)}
	case n == 0:
		return cell{}
	case r.kind == blocked:
		return cell{head: "no lease: ", text: show.Text(named.value)}
	case n == 1 && keys.IsDetached(named.lease): // the RENEWED column shows that too
		return cell{note: "detached: ", text: show.Text(named.value)}
	case r.kind == semaphore:
		count = plural(n, "slot")
	case n == 1:
		return cell{head: named.role(), text: show.Text(named.value)}
	case r.onlyReaders():
		count = plural(n, "reader")
	default: // `locker release` has overwritten the door
		count = plural(n, "holder")
	}
	if named == nil || expanded {
		return cell{head: count}
	}
	return cell{head: count + ": ", text: show.Text(named.value)}
}

func (r *row) onlyReaders() bool {
	for _, c := range r.holders {
		if c.mode != state.Reading {
			return false
		}
	}
	return true
}

// renewal describes the least healthy lease among clients, and returns its client if that client is
// unresponsive. Unless one is unresponsive, the text is empty until all the leases have been read.
// For a detached lock, the text shows when the lock expires.
func renewal(clients []client, leases lifetimes) (text string, unresponsive *client) {
	var worst state.Lifetime
	var unread, reset, expired bool
	for i, c := range clients {
		switch l, ok := leases[c.lease]; {
		case !ok:
			unread = true
		case l.Granted == 0:
			expired = true
		case l.Unresponsive() && (unresponsive == nil || l.Age > worst.Age):
			worst, unresponsive = l, &clients[i]
		case unresponsive == nil:
			reset = reset || l.Reset
			if l.Age >= worst.Age {
				worst = l
			}
		}
	}
	switch {
	case unresponsive != nil:
		return worst.String(), unresponsive
	case expired:
		return "expired", nil
	case unread || len(clients) == 0:
		return "", nil
	}
	worst.Reset = reset
	return worst.String(), nil
}

// lastRun returns how long a job has been failing, or else how long ago its last run finished. If
// the job didn't record that, it describes the run's tick.
func lastRun(j job.Job, now time.Time) string {
	// The job's host may have a fast clock, so never show a negative age.
	age := func(t time.Time) string { return show.Duration(max(0, now.Sub(t))) }
	switch s := j.Success; {
	case !j.Exists():
		return ""
	case !j.FailingSince.IsZero():
		return "failing " + age(j.FailingSince)
	case !j.HasSucceeded():
		return "never"
	case !s.Ended.IsZero():
		return age(s.Ended) + " ago"
	case job.IsNumber(s.Tick):
		return "tick " + job.ShowTick(s.Tick)
	case s.Tick.After(now):
		return "tick in " + show.Duration(s.Tick.Sub(now))
	default:
		return "tick " + age(s.Tick) + " ago"
	}
}

func plural(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}
