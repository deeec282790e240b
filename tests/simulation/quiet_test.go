package simulation

import (
	"math/rand/v2"
	"time"

	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

const (
	quietTimeout = 5 * time.Second  // the clients' request timeout in a quiet seed
	quietCalm    = 30 * time.Minute // the duration of a quiet run, several times the longest TTL

	// maxElection is how long an election leaves etcd without a leader. By default, etcd's election
	// timeout is one to two seconds.
	maxElection = 2 * time.Second

	// electionSlack is how long an election may delay a client, which then has to retry.
	electionSlack = maxElection + time.Second
)

// isQuiet reports whether a seed simulates a mostly idle service; see the package doc.
func isQuiet(seed uint64) bool { return seed%3 == 0 }

func quietTTL(r *rand.Rand) time.Duration {
	return pick(r, 15*time.Second, time.Minute, 5*time.Minute)
}

// oftenRound returns a random duration up to limit. Three in four are multiples of five seconds, so
// that they tie with each other and with the client's timers. limit must be such a multiple too.
func oftenRound(r *rand.Rand, limit time.Duration) time.Duration {
	const unit = 5 * time.Second

	d := upTo(r, limit)
	if oneIn(r, 4) {
		return d
	}
	return d.Truncate(unit) + unit
}

// holdElections replaces the etcd leader every two minutes on average, until end. It calls
// announce at the start of each election.
func holdElections(net *simnet.Network, cluster *memetcd.Cluster, end time.Time, announce func(outage time.Duration)) {
	r := net.Rand("elections")
	for {
		sleepUpTo(r, 4*time.Minute, end)
		if !time.Now().Before(end) {
			return
		}

		leader := int(cluster.Leader().ID) - 1
		outage := upTo(r, maxElection)
		announce(outage)

		net.Pause(leader)
		time.Sleep(outage)
		cluster.ElectLeader()
		net.Resume(leader, 0)

		time.Sleep(quietTimeout) // so that no request meets two elections
	}
}
