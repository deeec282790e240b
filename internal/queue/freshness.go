package queue

// A freshness tracks how far an [Entry] can trust its cache. A read makes the cache fresh, and
// watches keep it that way.
type freshness struct {
	level level
	asOf  int64 // the cache includes every change up to this revision
}

type level int

const (
	fresh      level = iota // the watches are reporting every change
	unverified              // a watch may have missed a change
	stale                   // something has changed, and only a read can show what
)

// read records that the cache was filled by a read at revision.
func (f *freshness) read(revision int64) {
	f.level = fresh
	f.asOf = revision
}

// opened records that a watch was opened at revision. The watch won't report earlier changes, so
// there is a gap if the last read is older than that.
func (f *freshness) opened(revision int64) {
	if revision > f.asOf {
		f.missed()
	}
}

// missed records that a watch may have missed a change. A stale cache stays stale.
func (f *freshness) missed() {
	if f.level == fresh {
		f.level = unverified
	}
}
