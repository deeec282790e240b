// Package fidelity checks that internal/memetcd, the in-memory etcd, behaves like a real one. It
// sends both the same random requests, and requires the same responses, errors and watch events.
package fidelity

import (
	"context"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// timeout limits a whole comparison, in case it hangs.
const timeout = time.Minute

// Flags are the etcd flags that speed up a comparison, with cheap password hashing and no fsync.
var Flags = []string{"--bcrypt-cost=4", "--unsafe-no-fsync"}

// Compare sends random sequences of requests to both servers, and fails the test at the first
// difference. The endpoint must be a fresh single-member etcd, so that the revisions match. Every
// other sequence runs with authentication enabled.
func Compare(t *testing.T, endpoint string, sequences int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()

	etcd := dial(t, "etcd", strings.TrimPrefix(endpoint, "http://"))
	status, err := etcd.maintenance.Status(ctx, &pb.StatusRequest{})
	require.NoError(t, err)
	p := &pair{
		t:      t,
		ctx:    ctx,
		real:   etcd,
		memory: dial(t, "memory", serve(t, status.Version)),
		old:    status.Version < "3.7",
	}
	p.addUsers()

	for seed := range uint64(sequences) {
		p.play(seed)
	}

	p.checkUsers()
	p.checkLeasePermissions()
	p.checkSizes()
	p.checkExpiry()
	t.Logf("etcd %s: %d sequences, %d requests", status.Version, sequences, sequences*requestsPerSequence)
}

// serve starts an in-memory etcd that runs until the test ends.
func serve(t *testing.T, version string) (address string) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)

	cluster := memetcd.New(memetcd.Config{Version: version})
	stop := cluster.Members()[0].Serve(l)
	t.Cleanup(func() {
		stop()
		cluster.Close()
	})
	return l.Addr().String()
}

// A pair is a real etcd and an in-memory one that receive the same requests.
type pair struct {
	t            *testing.T
	ctx          context.Context
	real, memory *server
	old          bool  // etcd is older than 3.7
	revision     int64 // the highest revision in any response
	compacted    int64
}

// do sends a request to both servers and requires the same result. It returns the response, or nil
// if both returned an error.
func (p *pair) do(user string, r proto.Message) proto.Message {
	p.t.Helper()
	want, wantErr := p.real.do(p.ctx, user, r)
	got, gotErr := p.memory.do(p.ctx, user, r)
	require.NoError(p.t, p.ctx.Err())

	errorsDiffer := !p.sameError(wantErr, gotErr)
	responsesDiffer := wantErr == nil && !proto.Equal(want, got)
	if errorsDiffer || responsesDiffer {
		p.t.Fatalf("responses differ when %s sends %T\n%v\n\netcd:\n%v %v\n\nin memory:\n%v %v",
			user, r, r, want, text(wantErr), got, text(gotErr))
	}
	if wantErr != nil {
		return nil
	}

	p.revision = max(p.revision, headerOf(want).GetRevision())
	return want
}

// sameError reports whether two errors are equivalent.
func (p *pair) sameError(a, b error) bool {
	if text(a) == text(b) {
		return true
	}

	// If a request is invalid in two ways, etcd before 3.7 may report the other problem.
	return p.old && isInapplicable(a) && isInapplicable(b)
}

// isInapplicable reports whether err says that an operation's key, lease or revision is missing.
func isInapplicable(err error) bool {
	reasons := []error{
		rpctypes.ErrGRPCKeyNotFound,
		rpctypes.ErrGRPCLeaseNotFound,
		rpctypes.ErrGRPCFutureRev,
		rpctypes.ErrGRPCCompacted,
	}
	return slices.ContainsFunc(reasons, func(reason error) bool { return text(err) == text(reason) })
}

// must is like do, but requires the request to succeed.
func (p *pair) must(user string, r proto.Message) proto.Message {
	p.t.Helper()
	resp := p.do(user, r)
	require.NotNil(p.t, resp, "%T %v", r, r)
	return resp
}

const requestsPerSequence = 200

// play runs one sequence of random requests, then triggers an event on every watch and compares the
// watch streams.
func (p *pair) play(seed uint64) {
	p.t.Helper()
	defer func() {
		if p.t.Failed() {
			p.t.Logf("failed in sequence %d", seed)
		}
	}()

	g := newGenerator(seed, p)
	withAuth := seed%2 == 1
	p.begin(g, withAuth)

	w := p.watch(g.watcher)
	for range requestsPerSequence {
		if g.oneIn(15) {
			w.create(g.watch())
			continue
		}
		p.do(g.request())
	}
	w.finish()

	if withAuth {
		p.disableAuth()
	}
}

// begin resets both clusters to a state that depends only on the sequence, except that the revision
// history of earlier sequences remains.
func (p *pair) begin(g *generator, withAuth bool) {
	p.t.Helper()
	p.must(nobody, noSpaceAlarm(pb.AlarmRequest_DEACTIVATE))
	for id := range int64(leases) {
		p.do(nobody, &pb.LeaseRevokeRequest{ID: id + 1})
	}
	p.must(nobody, &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})

	// Up to half of the sequences start with a compaction at a recent revision.
	compacted := p.revision - int64(g.rand.IntN(100))
	if g.oneIn(2) && compacted > p.compacted {
		p.must(nobody, &pb.CompactionRequest{Revision: compacted, Physical: true})
		p.compacted = compacted
	}

	if withAuth {
		p.enableAuth()
	}
}

func (p *pair) enableAuth() {
	p.t.Helper()
	p.must(nobody, &pb.AuthEnableRequest{})
	p.real.authenticate(p.t, p.ctx)
	p.memory.authenticate(p.t, p.ctx)
}

func (p *pair) disableAuth() {
	p.t.Helper()
	p.must(root, &pb.AuthDisableRequest{})
	clear(p.real.tokens) // etcd 3.4 rejects old auth tokens even when authentication is disabled
	clear(p.memory.tokens)
}
