// Package trust decides whether a response from etcd can be trusted. It compares the Raft term,
// revision and cluster ID in each response with what the client has already seen:
//
//   - history.go: the term and revision, which reveal a deposed etcd leader or a rollback
//   - cluster.go: the cluster ID, which reveals a second cluster
//   - verify.go: identity checks, which ask each endpoint which cluster it belongs to
//
// A [Moment] is the term and revision that the client knew when it sent a request. A response lags
// if its revision is lower than that. A rollback means that etcd has lost committed data, as after
// a restore from backup. The history counts restores, so that Moments from before one can be
// ignored.
//
// A conflict begins when a second cluster responds. No response is trusted until it is settled,
// which takes a lease TTL in which only one cluster responds. If the TTL is 0, the client never
// accepts another cluster. A cluster ID or revision of 0 means that it is unknown.
//
// A route is a connection to one endpoint.
package trust

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/member"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// Config configures a [Checker].
type Config struct {
	// The Checker's goroutines run in Tasks, and exit when Life is done.
	Life    context.Context
	Tasks   *syncutil.Group
	Members *member.Set

	TTL time.Duration // of the client's leases

	// AuthToken returns the call options that attach the client's auth token, without waiting.
	AuthToken func() []grpc.CallOption

	// Commit sends a transaction that goes through Raft but changes nothing, and passes the header
	// of its response to [Checker.ObserveQuorum].
	Commit func(context.Context)

	// OnDataLost is called when a response proves one of two things:
	//
	//   - etcd has lost data, for example because an operator restored a backup.
	//   - The endpoints belong to two clusters.
	//
	// It runs before that response is returned, with none of the Checker's mutexes held.
	OnDataLost func(error)
}

// A Checker holds what a client has learned from etcd's responses. It is safe for concurrent use.
type Checker struct {
	config  Config
	cluster clusterIdentity
	history history

	verifying sync.Once
	verified  <-chan struct{} // set by verifying; closed when [Checker.Verify] no longer blocks
}

// NewChecker returns a Checker that hasn't seen any response yet.
func NewChecker(config Config) *Checker { return &Checker{config: config} }
