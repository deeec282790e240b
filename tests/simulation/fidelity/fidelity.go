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
	p := &pair{t: t, ctx: ctx, real: etcd, memory: dial(t, "memory", serve(t, status.Version)), old: status.Version < "3.7"}
	p.addUsers()
	requests := 0
	for seed := range uint64(sequences) {
		p.play(seed)
		requests += requestsPerSequence
	}
	p.checkUsers()
	p.checkLeasePermissions()
	p.checkSizes()
	p.checkExpiry()
	t.Logf("etcd %s: %d sequences, %d requests", status.Version, sequences, requests)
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
	want, err := p.real.do(p.ctx, user, r)
	got, gotErr := p.memory.do(p.ctx, user, r)
	require.NoError(p.t, p.ctx.Err())
	if !p.sameError(err, gotErr) || err == nil && !proto.Equal(want, got) {
		p.t.Fatalf("responses differ when %s sends %T\n%v\n\netcd:\n%v %v\n\nin memory:\n%v %v", user, r, r, want, text(err), got, text(gotErr))
	}
	if err != nil {
		return nil
	}
	p.revision = max(p.revision, want.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader().GetRevision())
	return want
}

// sameError reports whether two errors are equivalent. If a request is invalid in two ways, etcd
// before 3.7 may report the other problem.
func (p *pair) sameError(a, b error) bool {
	faults := []error{rpctypes.ErrGRPCKeyNotFound, rpctypes.ErrGRPCLeaseNotFound, rpctypes.ErrGRPCFutureRev, rpctypes.ErrGRPCCompacted}
	isFault := func(err error) bool {
		return slices.ContainsFunc(faults, func(fault error) bool { return text(err) == text(fault) })
	}
	return text(a) == text(b) || p.old && isFault(a) && isFault(b)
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
	p.begin(g, seed%2 == 1)
	w := p.watch(g.watcher)
	for range requestsPerSequence {
		if g.rand.IntN(15) == 0 {
			w.create(g.watch())
			continue
		}
		p.do(g.request())
	}
	w.finish()
	if g.withAuth {
		p.disableAuth()
	}
}

// begin resets both clusters to a state that depends only on the sequence, except that the revision
// history of earlier sequences remains.
func (p *pair) begin(g *generator, withAuth bool) {
	p.t.Helper()
	p.must(nobody, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: 1})
	for id := range int64(leases) {
		p.do(nobody, &pb.LeaseRevokeRequest{ID: id + 1})
	}
	p.must(nobody, &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if compacted := p.revision - int64(g.rand.IntN(100)); g.rand.IntN(2) == 0 && compacted > p.compacted {
		p.must(nobody, &pb.CompactionRequest{Revision: compacted, Physical: true})
		p.compacted = compacted
	}
	if g.withAuth = withAuth; withAuth {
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
