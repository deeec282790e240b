package request

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

func TestDurations(t *testing.T) {
	const (
		ttl     = 5 * time.Second  // the default
		timeout = 5 * time.Second  // the default
		window  = ttl*2/3 - ttl/10 // from when a keepalive is due until the lease is lost
		due     = ttl / 8          // a keepalive is overdue within this time
	)
	for _, r := range []struct {
		shorter, longer time.Duration
		why             string
	}{
		{MinBackoff, MaxBackoff, "the backoff must grow"},
		{minTolerance, maxTolerance, "the tolerance must be able to grow"},
		{minRecheck, maxRecheck, "the interval between rechecks must grow"},
		{minLoginBackoff, maxLoginBackoff, "the backoff between failed logins must grow"},
		{minOverdue + minTolerance, 200 * ms, "a call with a short deadline must survive a hung member"},
		{2 * 80 * ms, minOverdue + loginTime, "a login on a healthy cluster must not be overdue"},
		{due + 2*maxPatience, window, "a lease must survive a hung member, after a pause between comparisons, on a slow cluster"},
		{memetcd.ElectionTime + minTolerance + MaxBackoff, window, "a lease must survive a hung etcd leader"},
		{due + stallTime + maxTolerance, window, "a lease must survive a dead connection"},
		{connectTime + loginTime + strongEvidence, timeout / 2, "the first login must be resent in time"},
		{maxPatience, timeout / 2, "patience must not disable the backstop"},
		{maxLeeway, minRecheck, "a recheck must not be held back by the comparison before it"},
		{minOverdue + maxTolerance, checkTimeout, "the check of an auth token must get around a hung member"},
		{memetcd.RequestTimeout, probeTimeout, "etcd must time out a probe before the client cancels it"},
		{maxAskInterval, probeTimeout, "there must be no long gap between the comparisons during an outage"},
		{requireLeaderAfter, connectTime, "a partitioned member must reject a client's first request"},
	} {
		assert.Less(t, r.shorter, r.longer, r.why)
	}
}
