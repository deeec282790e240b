package request

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
)

var (
	errNotFound = status.Error(codes.Unimplemented, "unexpected HTTP status code received from server: 404 (Not Found)")
	errLearner  = status.Error(codes.Unavailable, "etcdserver: rpc not supported for learner")
)

// The proxy in front of the preferred member has lost its route. Its quick rejections fail no
// request, and don't make the other members look slow.
func TestRoute_ProxyWithoutARoute(t *testing.T) {
	for _, latency := range []time.Duration{0, 400 * ms} {
		withRig(t, "0 1 2", func(t *testing.T, r *rig) {
			r.prefer(2)
			r.rejection[2].Store(&errNotFound)
			r.setAllDelays(latency)

			slowest := r.write(100, 5*time.Second)
			require.Less(t, slowest, latency+20*ms)
			require.Less(t, int(r.rejected.Load()), 10)
			require.Zero(t, r.resent())
		})
	}
}

// A 404 doesn't end a request just because the other members have returned transient errors.
func TestRoute_ProxyWithoutARouteInABusyCluster(t *testing.T) {
	withRig(t, "0 1 2", func(t *testing.T, r *rig) {
		r.rejection[2].Store(&errNotFound)
		r.overloaded.Store(6)
		r.write(1, 5*time.Second)
	})
}

func TestRoute_NoEndpointIsEtcd(t *testing.T) {
	for _, endpoints := range []string{"0", "0 1 2"} {
		withRig(t, endpoints, func(t *testing.T, r *rig) {
			for i := range rigMembers {
				r.rejection[i].Store(&errNotFound)
			}

			err := r.read(time.Minute)
			require.ErrorIs(t, err, errNotFound)
			require.False(t, failure.Classify(err).Transient)
			require.EqualValues(t, len(r.Routes()), r.rejected.Load())
		})
	}
}

// withLearner runs a test with a client that has learned to avoid member 2, a learner.
func withLearner(t *testing.T, test func(*testing.T, *rig)) {
	prepare := func(r *rig) { r.rejection[2].Store(&errLearner) }
	withPreparedRig(t, "1 2", prepare, func(t *testing.T, r *rig) {
		r.write(3, time.Second)
		time.Sleep(time.Minute)
		test(t, r)
	})
}

// An idle client rarely probes a learner, but does notice its promotion.
func TestRoute_Learner(t *testing.T) {
	withLearner(t, func(t *testing.T, r *rig) {
		require.Contains(t, r.logged(), `member=2 cause=unresponsive err="etcdserver: rpc not supported for learner"`)
		time.Sleep(9 * time.Minute)
		require.LessOrEqual(t, int(r.rejected.Load()), 4)

		r.rejection[2].Store(nil)
		time.Sleep(5*time.Minute + 4*recheck)
		require.Contains(t, r.logged(), `using etcd member again" member=2`)
	})
}

func TestRoute_PromotedLearnerTakesOver(t *testing.T) {
	errBadGateway := status.Error(codes.Unavailable, "502 (Bad Gateway)")
	for what, failOther := range map[string]func(*rig){
		"hangs": func(r *rig) { r.cluster.Members()[1].Pause() },
		"404":   func(r *rig) { r.rejection[1].Store(&errNotFound) },
		"502":   func(r *rig) { r.rejection[1].Store(&errBadGateway) },
	} {
		withLearner(t, func(t *testing.T, r *rig) {
			r.rejection[2].Store(nil)
			failOther(r)
			slowest := r.write(3, 5*time.Second)
			require.Less(t, slowest, overdue+tolerance+10*ms, what)
		})
	}
}

// However many messages ask for probes during an outage, a learner gets only a few a second.
func TestProbes_LearnerDuringAnOutage(t *testing.T) {
	withLearner(t, func(t *testing.T, r *rig) {
		r.cluster.Members()[1].Pause()
		r.rejected.Store(0)

		for range 900 {
			r.PrepareRetry(rpctypes.ErrNoLeader)
			time.Sleep(ms)
		}
		require.LessOrEqual(t, int(r.rejected.Load()), 4)
	})
}
