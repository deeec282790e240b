package login

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/member"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A fixture is a Session, and a server that responds to each of its logins after a second, with a
// new auth token each time.
type fixture struct {
	*Session
	pb.AuthClient

	// A test sets these while no login is in flight.
	hung        bool // probes get no response
	probeTime   time.Duration
	ignoreFirst int64 // how many initial logins hang
	err         error // if set, logins fail with this error

	requests atomic.Int64 // the logins that the server has received
}

func newFixture(t *testing.T) *fixture {
	tasks := new(syncutil.Group)
	t.Cleanup(tasks.Wait)

	f := &fixture{}
	members := member.NewSet(member.Config{
		Life:      t.Context(),
		Tasks:     tasks,
		Log:       slog.New(slog.DiscardHandler),
		Term:      func() uint64 { return 1 },
		Endpoints: func() []string { return []string{"a"} },
		Dial:      func(string, bool) (member.Connection, error) { return member.Connection{Auth: f}, nil },
		Probe: func(ctx context.Context, _ *member.Route) (member.Reply, error) {
			syncutil.Sleep(ctx, f.probeTime)
			if f.hung {
				<-ctx.Done()
			}
			return member.Reply{Member: 1, Term: 1}, ctx.Err()
		},
	})
	require.NoError(t, members.Start())

	f.Session = NewSession(Config{
		Life:        t.Context(),
		Tasks:       tasks,
		Members:     members,
		TTL:         10 * time.Second,
		Timeout:     5 * time.Second,
		Credentials: func() (string, string) { return "user", "password" },
		OnRejected:  func() bool { return true },
	})
	return f
}

func (f *fixture) Authenticate(
	ctx context.Context, _ *pb.AuthenticateRequest, _ ...grpc.CallOption,
) (*pb.AuthenticateResponse, error) {
	n := f.requests.Add(1)
	if n <= f.ignoreFirst {
		<-ctx.Done()
	}
	syncutil.Sleep(ctx, time.Second)

	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if f.err != nil {
		return nil, f.err
	}
	return &pb.AuthenticateResponse{Token: fmt.Sprint("token ", n)}, nil
}

// logIn returns the auth token that a request would carry.
func (f *fixture) logIn(ctx context.Context) (authToken string, err error) {
	token, err := f.Await(ctx)
	for _, option := range token.Attach() {
		creds := option.(grpc.PerRPCCredsCallOption).Creds
		md, _ := creds.GetRequestMetadata(ctx)
		authToken = md[rpctypes.TokenFieldNameGRPC]
	}
	return authToken, err
}

func (f *fixture) requireToken(t *testing.T, want string) {
	t.Helper()
	authToken, err := f.logIn(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, authToken)
}

// reject acts as if etcd had rejected the current auth token.
func (f *fixture) reject() { f.Check(f.Known(), nil /* route */, rpctypes.ErrGRPCInvalidAuthToken) }

// rejectByIssuer acts as if the member that issued an auth token had rejected it.
func (f *fixture) rejectByIssuer(token *AuthToken) {
	f.Check(token, token.issuer, rpctypes.ErrGRPCInvalidAuthToken)
}

func TestAwait_OneRequestForAll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		impatient, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
		defer cancel()
		_, err := f.logIn(impatient)
		require.ErrorIs(t, err, context.DeadlineExceeded)

		var all sync.WaitGroup
		for range 100 {
			all.Go(func() {
				authToken, err := f.logIn(t.Context())
				if err != nil || authToken != "token 1" {
					t.Error(authToken, err)
				}
			})
		}
		all.Wait()

		require.EqualValues(t, 1, f.requests.Load())
	})
}

// A leadership transfer drops a login without any sign in the probes. The login is resent after
// half the timeout, or sooner if leases may depend on it.
func TestAwait_DroppedLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.config.Timeout = 20 * time.Second
		f.config.TTL = 12 * time.Second

		for _, backstop := range []time.Duration{10 * time.Second, 3 * time.Second} {
			f.ignoreFirst = f.requests.Load() + 1
			began := time.Now()
			token, err := f.Await(t.Context())
			require.NoError(t, err)
			require.Equal(t, backstop+time.Second, time.Since(began))

			f.discardIfCurrent(token)
		}
	})
}

// A slow login is repeated only once while all members respond, because further duplicates would
// only add to their load.
func TestAwait_SlowLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.ignoreFirst = 2

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := f.logIn(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.EqualValues(t, 2, f.requests.Load())

		_, err = f.logIn(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 3, f.requests.Load())
	})
}

// While even probes are slow, a login is probably still waiting for its turn.
func TestAwait_LongBurst(t *testing.T) {
	thirdLoginAfter := func(probeTime time.Duration) (wait time.Duration) {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t)
			f.ignoreFirst = 2 // the login and its backstop
			f.probeTime = probeTime

			began := time.Now()
			f.requireToken(t, "token 3")
			wait = time.Since(began) - time.Second // that login's own time
		})
		return wait
	}

	require.Equal(t, maxLoginWait, thirdLoginAfter(2*time.Second))

	// With quick probes, it follows the first probe that is sent a minute after the backstop.
	wait := thirdLoginAfter(0)
	require.Greater(t, wait, time.Minute)
	require.Less(t, wait, time.Minute+5*time.Second)
}

func TestAwait_BacksOffIfThePasswordIsWrong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.err = rpctypes.ErrGRPCAuthFailed
		for start := time.Now(); time.Since(start) < time.Minute; {
			_, err := f.logIn(t.Context())
			require.ErrorIs(t, rpctypes.Error(err), rpctypes.ErrAuthFailed)
			time.Sleep(10 * time.Millisecond)
		}
		require.Less(t, f.requests.Load(), int64(12))

		f.err = nil
		time.Sleep(maxBackoff)
		_, err := f.logIn(t.Context())
		require.NoError(t, err)
	})
}

// Only failures in a row make the backoff grow, however often the client has logged in before.
func TestAwait_SuccessResetsTheBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		for range 3 {
			f.err = rpctypes.ErrGRPCAuthFailed
			_, err := f.logIn(t.Context())
			require.ErrorIs(t, err, rpctypes.ErrAuthFailed)

			f.err = nil
			time.Sleep(minBackoff)
			_, err = f.logIn(t.Context())
			require.NoError(t, err)

			time.Sleep(maxGrace)
			f.reject()
		}
	})
}

// A deadline that passes during a login is no sign of an outage, unless the login is overdue.
func TestAwait_IsNotSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.hung = true
		f.ignoreFirst = 100
		began := time.Now()
		wait := func(d time.Duration) {
			ctx, cancel := context.WithTimeout(t.Context(), d)
			defer cancel()
			_, err := f.Await(ctx)
			require.ErrorIs(t, err, context.DeadlineExceeded)
		}

		wait(225 * time.Millisecond)
		require.False(t, f.config.Members.Unresponsive(began))

		wait(50 * time.Millisecond)
		require.True(t, f.config.Members.Unresponsive(began))
	})
}

func TestCheck_ReplacesARejectedAuthToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		for _, want := range []string{"token 1", "token 2", "token 3"} {
			f.requireToken(t, want)
			f.requireToken(t, want)

			f.reject() // by a member that doesn't know the new auth token yet
			f.requireToken(t, want)

			time.Sleep(maxGrace)
			f.reject()
		}
	})
}

// A rejection that arrives after the auth token has been replaced must not discard the new one.
func TestCheck_LateRejection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.requireToken(t, "token 1")
		first := f.Known()

		time.Sleep(maxGrace)
		f.reject()
		f.requireToken(t, "token 2")

		time.Sleep(time.Minute)
		err := f.Check(first, nil /* route */, rpctypes.ErrGRPCInvalidAuthToken)
		require.True(t, failure.Classify(err).Transient)
		f.requireToken(t, "token 2")
	})
}

// Once an operator enables authentication, etcd asks for an auth token, or denies the request if
// the client has a certificate for another user. The next login must not wait for a backoff.
func TestCheck_AuthenticationIsEnabled(t *testing.T) {
	for _, rejection := range []error{rpctypes.ErrGRPCUserEmpty, rpctypes.ErrGRPCPermissionDenied} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t)
			f.err = rpctypes.ErrGRPCAuthNotEnabled
			for range 5 {
				f.requireToken(t, "")
				time.Sleep(maxGrace)
			}

			f.err = nil
			began := time.Now()
			err := f.Check(f.Known(), nil /* route */, rejection)
			require.True(t, failure.Classify(err).Transient)

			f.requireToken(t, "token 2")
			require.Equal(t, time.Second, time.Since(began))
		})
	}
}

// A denial is final if the request carried an auth token, or the client has no password.
func TestCheck_Denial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.requireToken(t, "token 1")
		time.Sleep(maxGrace)

		for _, used := range []*AuthToken{f.Known(), nil} {
			err := f.Check(used, nil /* route */, rpctypes.ErrGRPCPermissionDenied)
			require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
			require.False(t, failure.Classify(err).Transient)
		}
		f.requireToken(t, "token 1")
	})
}

// The member that issued an auth token can't be lagging, so its rejection counts almost at once. If
// it rejects every new auth token, the logins slow down to about one a second.
func TestCheck_RejectedByTheIssuer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		var kept []time.Duration
		for range 8 {
			token, err := f.Await(t.Context())
			require.NoError(t, err)

			f.rejectByIssuer(token)
			for !f.NeedsLogin() {
				time.Sleep(minGrace)
				f.rejectByIssuer(token)
			}
			kept = append(kept, time.Since(token.receivedAt)/time.Millisecond)
		}

		require.Equal(t, []time.Duration{50, 100, 200, 400, 800, 1000, 1000, 1000}, kept)
	})
}

// A member other than the issuer may be lagging, so it gets the whole grace period.
func TestCheck_RejectedByAnotherMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.requireToken(t, "token 1")
		time.Sleep(maxGrace - 1)
		f.Check(f.Known(), new(member.Route), rpctypes.ErrGRPCInvalidAuthToken)
		f.requireToken(t, "token 1")
	})
}

// Once an auth token has lasted a while, the issuer's grace period is back at its minimum.
func TestCheck_GracePeriodShrinksAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		for _, age := range []time.Duration{minGrace, 2 * minGrace, 2 * maxGrace, minGrace} {
			token, err := f.Await(t.Context())
			require.NoError(t, err)

			time.Sleep(age)
			f.rejectByIssuer(token)
			require.True(t, f.NeedsLogin(), "after %v", age)
		}
	})
}

// A stalledKV never responds to a transaction that is sent before the given time.
type stalledKV struct {
	pb.KVClient
	until time.Time
}

func (kv stalledKV) Txn(ctx context.Context, _ *pb.TxnRequest, _ ...grpc.CallOption) (*pb.TxnResponse, error) {
	if time.Now().Before(kv.until) {
		<-ctx.Done()
	}
	return &pb.TxnResponse{}, ctx.Err()
}

// If an outage ends in the middle of the check, the request without the auth token is the first to
// get a response. That doesn't make the auth token dead.
func TestIsDead_OutageEndsDuringTheCheck(t *testing.T) {
	for stall, dead := range map[time.Duration]bool{checkTimeout: false, time.Hour: true} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t)
			f.requireToken(t, "token 1")
			f.config.Members.Routes()[0].KV = stalledKV{until: time.Now().Add(stall)}
			require.Equal(t, dead, f.isDead(f.Known()), "transactions hang for %v", stall)
		})
	}
}

// A deadlineKV rejects the auth token when the request's deadline passes.
type deadlineKV struct{ pb.KVClient }

func (deadlineKV) Txn(ctx context.Context, _ *pb.TxnRequest, _ ...grpc.CallOption) (*pb.TxnResponse, error) {
	deadline, _ := ctx.Deadline()
	time.Sleep(time.Until(deadline))
	return nil, rpctypes.ErrGRPCInvalidAuthToken
}

// etcd rejects a dead auth token at the request's deadline, which can overtake the client's timer.
func TestIsDead_RejectedAtTheDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.requireToken(t, "token 1")
		f.config.Members.Routes()[0].KV = deadlineKV{}
		for range 100 { // simultaneous timers fire in a random order
			require.True(t, f.isDead(f.Known()))
		}
	})
}

// An interceptor may log its call options.
func TestAttach_HidesTheAuthToken(t *testing.T) {
	token := AuthToken{option: bearerOf("secret")}
	options := token.Attach()
	creds := options[0].(grpc.PerRPCCredsCallOption).Creds
	for _, verb := range []string{"%v", "%+v", "%#v", "%s"} {
		require.NotContains(t, fmt.Sprintf(verb+verb, options, creds), "secret")
	}

	text, err := json.Marshal(options)
	require.NoError(t, err)
	require.NotContains(t, string(text), "secret")
}

// Without a password, rejections are transient until there has been nothing else for a while.
func TestCheck_WithoutALogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := NewSession(Config{})
		check := func(err error) error { return s.Check(nil /* auth token */, nil /* route */, err) }
		retried := func(err error) bool { return failure.Classify(check(err)).Transient }
		require.False(t, retried(rpctypes.ErrGRPCUserEmpty))

		for range 2 * maxOldRevisions {
			require.True(t, retried(rpctypes.ErrGRPCAuthOldRevision), "one role change hits many requests")
		}

		limits := map[error]int{
			rpctypes.ErrGRPCAuthOldRevision:  maxOldRevisions,
			rpctypes.ErrGRPCInvalidAuthToken: maxInvalid,
		}
		for rejection, limit := range limits {
			require.NoError(t, check(nil)) // a success restarts the count
			for range limit - 1 {
				require.True(t, retried(rejection), rejection)
				time.Sleep(time.Second)
			}
			require.False(t, retried(rejection), rejection)
		}
	})
}
