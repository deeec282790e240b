package locker_test

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/etcdtest/sockets"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/memnet"
	"github.com/PumpkinSeed/locker/lockertest"
)

// machines lists the endpoints of the shared etcd, which the examples and a few real-time tests
// use. All other tests start their own server.
var machines []string

// foreign lists the endpoints of the developer's own cluster, from LOCKER_ENDPOINTS. That cluster
// may hold other data, so only TestTour uses it, with a unique lock name.
var foreign []string

// TestMain starts an in-memory etcd server, unless a parent test has already started a cluster. The
// examples use fixed keys, so it overwrites LOCKER_ENDPOINTS, which they read.
func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // the heap is so small that the default would collect constantly

	// Clients' warnings would bury a failure. Tests that check them use captureDefaultLog.
	slog.SetLogLoggerLevel(slog.LevelError)

	foreign = etcdtest.EndpointsIn("LOCKER_ENDPOINTS")
	machines = etcdtest.Inherited()
	if len(machines) > 0 {
		etcdtest.Confine(machines)
		os.Exit(m.Run())
	}

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	machines = []string{listener.Addr().String()}
	etcdtest.Confine(machines)

	cluster := memetcd.New(memetcd.Config{})
	stop := cluster.Leader().Serve(listener)
	code := m.Run()

	stop()
	cluster.Close()
	os.Exit(code)
}

// serve starts an in-memory etcd server and returns its address. It uses TLS if security is
// non-nil.
func serve(t *testing.T, security *tls.Config) string {
	t.Helper()
	return serveAt(t, "tcp", "127.0.0.1:0", security)
}

// serveAt is like serve, but listens at the given address.
func serveAt(t *testing.T, network, address string, security *tls.Config) string {
	t.Helper()
	listener := sockets.Listen(t, network, address)
	address = listener.Addr().String()
	if runtime.GOOS == "windows" && network == "tcp" {
		listener = drainingListener{listener}
	}
	if security != nil {
		security.NextProtos = []string{"h2"}
		listener = tls.NewListener(listener, security)
	}

	cluster := memetcd.New(memetcd.Config{})
	stop := cluster.Leader().Serve(listener)
	t.Cleanup(func() {
		stop()
		cluster.Close()
	})
	return address
}

// A drainingListener's connections close without a TCP reset. Windows discards unread data when a
// reset arrives, so a client would only sometimes learn why the server rejected its handshake.
type drainingListener struct{ net.Listener }

func (l drainingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return drainingConn{conn.(*net.TCPConn)}, nil
}

type drainingConn struct{ *net.TCPConn }

// Close waits for the client to close its end, because any data left unread would cause a reset.
func (c drainingConn) Close() error {
	c.CloseWrite()
	c.SetReadDeadline(time.Now().Add(etcdtest.Soon))
	io.Copy(io.Discard, c.TCPConn)
	return c.TCPConn.Close()
}

// long skips a test under -short. It is for the slower tests of jobs, partitions, restores and
// overload, which together use most of this package's CPU time.
func long(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("skipping a long test in short mode")
	}
}

// simulate runs a test in virtual time against an in-memory etcd server. The test fails if it leaks
// a goroutine.
func simulate(t *testing.T, test func(t *testing.T, server *lockertest.Server)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		stuck := panicIfStuck(t, 10*time.Hour)
		defer stuck.Stop()

		test(t, lockertest.NewServer(t))
	})
}

// panicIfStuck starts a timer that crashes the test binary after the given virtual time. Keepalives
// advance that time forever, so synctest cannot detect a stuck test.
func panicIfStuck(t *testing.T, limit time.Duration) *time.Timer {
	return time.AfterFunc(limit, func() { panic(t.Name() + " is stuck") })
}

// newEtcd returns an etcd client that is closed when the test ends.
func newEtcd(t *testing.T, config clientv3.Config) *clientv3.Client {
	t.Helper()
	etcd, err := clientv3.New(config)
	require.NoError(t, err)
	t.Cleanup(func() { etcd.Close() })
	return etcd
}

// setNoSpaceAlarm activates or deactivates the alarm that etcd raises when it is out of space.
func setNoSpaceAlarm(t *testing.T, server *lockertest.Server, action pb.AlarmRequest_AlarmAction) {
	t.Helper()
	maintenance := pb.NewMaintenanceClient(server.Etcd().ActiveConnection())
	_, err := maintenance.Alarm(t.Context(), &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_NOSPACE})
	require.NoError(t, err)
}

// mustLock acquires a lock that must be free.
func mustLock(t *testing.T, c locker.Client, name, value string) locker.Report {
	t.Helper()
	r := c.Lock(name, value, nil)
	require.NoError(t, r.Err)
	require.Equal(t, locker.Success, r.Msg)
	require.True(t, r.Held())
	return r
}

// must fails the test unless r has acquired its lock, and returns r.
func must(t *testing.T, r locker.Report) locker.Report {
	t.Helper()
	require.NoError(t, r.Err)
	require.True(t, r.Held())
	return r
}

// start calls f in a new goroutine, waits until it blocks or returns, and returns a channel for its
// result.
func start[T any](f func() T) <-chan T {
	result := make(chan T, 1)
	go func() { result <- f() }()
	synctest.Wait()
	return result
}

// startLock calls LockWait in a new goroutine, and waits until it blocks or returns.
func startLock(ctx context.Context, c locker.Client, name, value string) <-chan locker.Report {
	return start(func() locker.Report { return c.LockWait(ctx, name, value, nil) })
}

// errOwn is an error of the caller's own, such as a callback's result or a cancellation cause.
var errOwn = errors.New("fn's own")

// slack is how much longer than the client's timeout a call may take.
const slack = 500 * time.Millisecond

// These callbacks succeed immediately.
func noWork(context.Context, int64) error          { return nil }
func noWorkAll(context.Context, []int64) error     { return nil }
func noSlotWork(context.Context, int, int64) error { return nil }

// These callbacks must not run, because their caller doesn't hold the locks.
func notLocked(context.Context, int64) error      { panic("fn runs without the lock") }
func notAllLocked(context.Context, []int64) error { panic("fn runs without the locks") }

// reportErr returns the error of a failed Report. If the Report shows the lock as acquired or free,
// it returns an "unexpected report" error instead.
func reportErr(r locker.Report) error {
	if r.Msg != locker.Fail || r.Held() || r.Token != 0 {
		return fmt.Errorf("unexpected report: %+v", r)
	}
	<-r.Done
	return r.Err
}

// requireDenied checks that err blames a holder and not etcd, and returns the holder's value.
func requireDenied(t *testing.T, err error) (holder string) {
	t.Helper()
	var denied locker.LockDenied
	require.ErrorAs(t, err, &denied)
	require.NotErrorIs(t, err, locker.ErrNoAnswer)
	return denied.Holder()
}

// isContention reports whether err is a LockDenied and nothing else.
func isContention(err error) bool {
	denied, ok := errors.AsType[locker.LockDenied](err)
	interrupted := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
	return ok && !interrupted && err.Error() == denied.Error()
}

// requireContended checks that a TryLock found the lock held, and returns the holder's value.
func requireContended(t *testing.T, r locker.Report) (holder string) {
	t.Helper()
	err := reportErr(r)
	require.True(t, isContention(err), "the error is %v", err)
	return requireDenied(t, err)
}

// tried releases the lock that a TryLock acquired, if any. It returns nil if the call succeeded or
// reported contention.
func tried(r locker.Report) error {
	if r.Msg == locker.Success {
		return unlocked(r)
	}
	if isContention(r.Err) {
		return nil
	}
	return cmp.Or(r.Err, errors.New("TryLock failed without an error"))
}

// acquirers are the blocking ways to acquire something named "a".
var acquirers = map[string]func(context.Context, locker.Client) locker.Report{
	"lock": func(ctx context.Context, c locker.Client) locker.Report { return c.LockWait(ctx, "a", "v", nil) },
	"slot": func(ctx context.Context, c locker.Client) locker.Report {
		return c.Semaphore("a", 1).LockWait(ctx, "v")
	},
	"reader": func(ctx context.Context, c locker.Client) locker.Report { return c.ReadLock("a").LockWait(ctx, "v") },
	"writer": func(ctx context.Context, c locker.Client) locker.Report { return c.WriteLock("a").LockWait(ctx, "v") },
}

// conflicts lists pairs of acquirers that exclude each other.
var conflicts = []struct{ holder, waiter string }{
	{"lock", "lock"},
	{"slot", "slot"},
	{"reader", "writer"},
	{"writer", "writer"},
	{"writer", "reader"},
}

// exclusive returns the name of the acquirer that takes the same lock as the given one, but shares
// it with no one.
func exclusive(acquirer string) string {
	if acquirer == "reader" {
		return "writer"
	}
	return acquirer
}

// A proxy sits between clients and an in-memory etcd cluster, and can reject all their requests.
type proxy struct {
	*memetcd.Cluster
	network *memnet.Network
	log     strings.Builder // the clients' warnings; read it with logged
	handler slog.Handler    // writes to log
	ttl     int64           // for new clients, in seconds
	user    string          // for new clients; also the password

	mu         sync.Mutex           // guards rejectWith and streams
	rejectWith codes.Code           // OK to forward requests
	streams    []context.CancelFunc // each closes one stream
}

// behindProxy runs a test in virtual time against a new proxy.
func behindProxy(t *testing.T, test func(t *testing.T, p *proxy)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := &proxy{Cluster: memetcd.New(memetcd.Config{}), network: memnet.New(), ttl: 15}
		p.handler = slog.NewTextHandler(&p.log, &slog.HandlerOptions{Level: slog.LevelWarn})
		t.Cleanup(p.Close)

		listener := p.network.Listen(memnet.AnyAddress)
		stop := p.Leader().Serve(listener)
		t.Cleanup(stop)

		test(t, p)
	})
}

// logged returns the clients' log, after waiting for their asynchronous logging to finish.
func (p *proxy) logged() string {
	synctest.Wait()
	return p.log.String()
}

// etcd returns an etcd client whose requests pass through the interceptors in opts, and then
// through the proxy.
func (p *proxy) etcd(t *testing.T, opts ...grpc.DialOption) *clientv3.Client {
	config := locker.Config([]string{"passthrough:///proxy"}, time.Second)
	config.Username, config.Password = p.user, p.user
	config.DialOptions = append(config.DialOptions, opts...)
	config.DialOptions = append(config.DialOptions,
		p.network.DialOption(),
		intercept(p.forward),
		grpc.WithChainStreamInterceptor(p.openStream),
	)
	return newEtcd(t, config)
}

// newClient returns a client whose requests pass through the proxy.
func (p *proxy) newClient(t *testing.T) locker.Client {
	c, err := locker.NewFromClient(context.Background(), p.etcd(t), p.ttl, locker.WithLogger(slog.New(p.handler)))
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// reject closes all streams, and makes the proxy reject every request with the given code. Pass
// codes.OK to resume forwarding.
func (p *proxy) reject(code codes.Code) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.rejectWith = code
	for _, cancel := range p.streams {
		cancel()
	}
	p.streams = nil
}

// rejectionLocked returns the error for a new request, or nil if the proxy forwards requests.
func (p *proxy) rejectionLocked() error {
	if p.rejectWith == codes.OK {
		return nil
	}
	return status.Error(p.rejectWith, "unexpected HTTP status code received from server")
}

// forward sends a unary request to etcd, unless the proxy is rejecting requests.
func (p *proxy) forward(_ context.Context, _ any, send func() error) error {
	p.mu.Lock()
	err := p.rejectionLocked()
	p.mu.Unlock()

	if err != nil {
		return err
	}
	return send()
}

// openStream opens a stream that reject can close, unless the proxy is already rejecting requests.
func (p *proxy) openStream(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string,
	open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if err := p.rejectionLocked(); err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancel(ctx)
	p.streams = append(p.streams, cancel)
	return open(ctx, desc, cc, method, opts...)
}

// addUser enables authentication and adds a user who may read and write the given keys. A key that
// ends in a slash is a prefix. New clients log in as that user.
func (p *proxy) addUser(t *testing.T, name string, keys ...string) {
	m := p.Leader()
	ctx := t.Context()
	must := func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}

	must(m.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "root"}))
	must(m.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))

	must(m.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Password: name}))
	must(m.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name}))
	must(m.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name}))
	for _, key := range keys {
		must(m.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: name, Perm: permissionFor(key)}))
	}

	must(m.AuthEnable(ctx, &pb.AuthEnableRequest{}))
	p.user = name
}

// permissionFor returns read and write access to a key, or to a prefix if key ends in a slash.
func permissionFor(key string) *authpb.Permission {
	perm := &authpb.Permission{PermType: authpb.READWRITE, Key: []byte(key)}
	if strings.HasSuffix(key, "/") {
		perm.RangeEnd = []byte(clientv3.GetPrefixRangeEnd(key))
	}
	return perm
}

// revoke removes a permission that addUser granted. It returns a context that is authenticated as
// root.
func (p *proxy) revoke(t *testing.T, user, key string) context.Context {
	token, err := p.Leader().Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "root", Password: "root"})
	require.NoError(t, err)
	root := memetcd.WithToken(t.Context(), token.Token)

	_, err = p.Leader().RoleRevokePermission(root, &pb.AuthRoleRevokePermissionRequest{
		Role:     user,
		Key:      []byte(key),
		RangeEnd: permissionFor(key).RangeEnd,
	})
	require.NoError(t, err)
	return root
}

// intercept returns a dial option that runs hook in place of each unary request. The hook calls
// send to pass the request to etcd.
func intercept(hook func(ctx context.Context, req any, send func() error) error) grpc.DialOption {
	return grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, reply any,
		cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		send := func() error { return invoke(ctx, method, req, reply, cc, opts...) }
		return hook(ctx, req, send)
	})
}

// delayRequests returns a dial option that delays each unary request by d.
func delayRequests(d time.Duration) grpc.DialOption {
	return intercept(func(_ context.Context, _ any, send func() error) error {
		time.Sleep(d)
		return send()
	})
}

func isTxn(req any) bool {
	_, ok := req.(*pb.TxnRequest)
	return ok
}

// mentions reports whether a request contains key as a substring. It searches the wire encoding,
// because formatting the request as text is much slower.
func mentions(t *testing.T, req any, key string) bool {
	message, err := encoding.GetCodecV2("proto").Marshal(req)
	require.NoError(t, err)
	defer message.Free()
	return bytes.Contains(message.Materialize(), []byte(key))
}

// A txnHook runs in place of a client's transaction. It calls send to pass the transaction to etcd.
type txnHook func(ctx context.Context, txn *pb.TxnRequest, send func() error) error

// newHookedClient returns a client whose transactions go through hook.
func newHookedClient(t *testing.T, server *lockertest.Server, hook txnHook) locker.Client {
	t.Helper()
	return newHookedClientUntil(context.Background(), t, server, hook)
}

// newHookedClientUntil is like newHookedClient, but passes ctx to the constructor.
func newHookedClientUntil(ctx context.Context, t *testing.T, server *lockertest.Server, hook txnHook) locker.Client {
	t.Helper()
	hookTxns := intercept(func(ctx context.Context, req any, send func() error) error {
		if txn, ok := req.(*pb.TxnRequest); ok {
			return hook(ctx, txn, send)
		}
		return send()
	})
	config := server.Config()
	config.DialOptions = append(config.DialOptions, hookTxns)

	c, err := locker.NewFromClient(ctx, newEtcd(t, config), 15)
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// roundTrip is how long the transactions of a distant client take.
const roundTrip = 10 * time.Millisecond

// newDistantClient returns a client whose transactions take half a roundTrip in each direction.
func newDistantClient(t *testing.T, server *lockertest.Server) locker.Client {
	return newHookedClient(t, server, fromADistance)
}

// fromADistance is the [txnHook] of a distant client.
func fromADistance(_ context.Context, _ *pb.TxnRequest, send func() error) error {
	time.Sleep(roundTrip / 2)
	defer time.Sleep(roundTrip / 2)
	return send()
}

// txnContains reports whether any branch of txn, however deeply nested, has a matching operation.
func txnContains(txn *pb.TxnRequest, match func(*pb.RequestOp) bool) bool {
	ops := slices.Concat(txn.GetSuccess(), txn.GetFailure())
	return slices.ContainsFunc(ops, func(op *pb.RequestOp) bool {
		return match(op) || txnContains(op.GetRequestTxn(), match)
	})
}

func isPutOp(op *pb.RequestOp) bool    { return op.GetRequestPut() != nil }
func isDeleteOp(op *pb.RequestOp) bool { return op.GetRequestDeleteRange() != nil }

// A txnGate holds back matching transactions until it is opened. Keep it closed for much less than
// the client's timeout.
type txnGate struct {
	opened chan struct{}
	open   func()
	match  func(*pb.RequestOp) bool
}

func newTxnGate(match func(*pb.RequestOp) bool) txnGate {
	opened := make(chan struct{})
	return txnGate{
		opened: opened,
		open:   sync.OnceFunc(func() { close(opened) }),
		match:  match,
	}
}

// hook is the gate's [txnHook].
func (g txnGate) hook(ctx context.Context, txn *pb.TxnRequest, send func() error) error {
	if txnContains(txn, g.match) {
		select {
		case <-g.opened:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return send()
}

// requireKeyCount gives requests that are not held back 10 ms to finish, and then checks how many
// keys have the prefix.
func requireKeyCount(t *testing.T, server *lockertest.Server, prefix string, want int) {
	t.Helper()
	time.Sleep(10 * time.Millisecond)
	resp, err := server.Etcd().Get(t.Context(), prefix, clientv3.WithPrefix())
	require.NoError(t, err)
	require.Len(t, resp.Kvs, want, "keys under %s", prefix)
}

// newQuietClient returns a client whose requests take a roundTrip, and whose keepalives are much
// further apart than its 5 s timeout.
func newQuietClient(t *testing.T, server *lockertest.Server) locker.Client {
	t.Helper()
	config := server.Config()
	config.DialOptions = append(config.DialOptions, delayRequests(roundTrip))

	c, err := locker.NewFromConfig(context.Background(), config, 300)
	require.NoError(t, err)
	t.Cleanup(func() {
		c.Close()
		time.Sleep(roundTrip) // for the requests in flight
	})
	return c
}
