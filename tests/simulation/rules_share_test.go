package simulation

import "time"

// rebalanceTime returns how long a replica may take to get its share back once its workers have
// stopped failing. The others offer the partitions back after two TTLs, and a worker backs off for
// up to a minute.
func (s *jobs) rebalanceTime() time.Duration { return 2*s.ttl + time.Minute }

// checkWorksAlone checks that a replica starts on a partition only after the previous worker has
// returned or been told to stop. It reports whether the rule holds.
func (s *jobs) checkWorksAlone(partition int, previous, w *shareWorker) (ok bool) {
	bothLive := previous.live() && w.live()
	if !bothLive || s.deletionMayBeUnnoticed() {
		return true
	}

	// The storm can delay every message that would show a deletion, while keepalives get through.
	// As in checkLossNoticed, that time doesn't count.
	sinceStorm := -s.stormLeft()
	if previous.keyDeleted && sinceStorm <= s.ttl {
		return true
	}
	s.broken("replicas %s and %s worked on partition %d at the same time", previous.by, w.by, partition)
	return false
}

// checkPartitionToken checks that a partition's fencing token is higher for each new owner. It
// reports whether the rule holds. [jobs.beginShare] skips it while a deletion may be unnoticed.
func (s *jobs) checkPartitionToken(partition int, previous, w *shareWorker) (ok bool) {
	if !w.staleAfter(previous) {
		return true
	}
	s.broken("replica %s works on partition %d with token %d, but token %d was already issued",
		w.by, partition, w.token, previous.token)
	return false
}

// staleAfter reports whether w's token is too low for w to follow the previous worker.
func (w *shareWorker) staleAfter(previous *shareWorker) bool {
	// Share retries a failed callback under the same acquisition.
	retry := previous.returned && previous.token == w.token && previous.by == w.by
	return w.token <= previous.token && !retry
}

// checkStable checks that Share rebalances only when a replica joins or leaves: no worker may start
// once the shares have settled, except to retry a poisoned partition.
func (s *jobs) checkStable(partition int, previous, w *shareWorker) {
	if s.shares.settled && !s.isPoisoned(partition) {
		s.broken("partition %d moved from replica %s to %s although no replica joined or left",
			partition, previous.by, w.by)
	}
}

// checkCovered checks that every partition has a worker, unless it is poisoned or is suspended
// after a panic; see [jobs.seal]. It returns how many partitions each replica works on, and how
// many are unusable for those reasons.
func (s *jobs) checkCovered(owners [partitions]string) (counts map[string]int, unusable int) {
	counts = map[string]int{}
	for partition, w := range s.shares.workers {
		stillSealed := w != nil && w.panicked && owners[partition] == w.by
		switch {
		case stillSealed, s.isPoisoned(partition):
			unusable++
		case w.live():
			counts[w.by]++
		default:
			s.broken("no replica is working on partition %d", partition)
		}
	}
	return counts, unusable
}

// checkBalanced checks that the replicas' partition counts differ by at most one. An unusable
// partition has no worker, so each one lowers the minimum share by one.
func (s *jobs) checkBalanced(counts map[string]int, unusable int) {
	minShare := partitions/s.replicas - unusable
	maxShare := (partitions + s.replicas - 1) / s.replicas // rounded up
	for replica, n := range counts {
		if n < minShare || n > maxShare {
			s.broken("unbalanced: replica %s works on %d of %d partitions, with %d replicas running",
				replica, n, partitions, s.replicas)
		}
	}

	if idle := s.replicas - len(counts); idle > 0 && minShare > 0 {
		s.broken("unbalanced: %d of %d replicas work on no partition", idle, s.replicas)
	}
}
