package everyday

import (
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/etcdtest/certs"
)

// A realCluster is three etcd processes.
type realCluster struct {
	t        *testing.T
	etcd     *etcdtest.Cluster
	ca       certs.Authority            // zero if the cluster has no TLS
	networks map[group]etcdtest.Network // missing for groups that connect directly

	// What complaints has already reported:
	failed [members]map[string]float64
	logged [members]int
}

func newRealCluster(t *testing.T, s situation, auth auth) *realCluster {
	flags := []string{"--bcrypt-cost=4", "--unsafe-no-fsync"}
	if s.healthy {
		// A simple token holds the Raft index before its login, so a member that is one entry
		// behind rejects it with a warning, whichever client sends it. JWT tokens have no such
		// race.
		key := filepath.Join(t.TempDir(), "jwt.key")
		require.NoError(t, os.WriteFile(key, []byte(rand.Text()), 0o600))
		flags = append(flags, "--auth-token=jwt,sign-method=HS256,priv-key="+key)
	}

	var ca certs.Authority
	if auth == certificate {
		ca = certs.NewAuthority(t)
		flags = append(flags, ca.ServerFlags(t)...)
	}

	options := etcdtest.Options{
		// With the default of 1 s, one split vote is an outage that a 5 s TTL need not survive.
		Election:  500 * time.Millisecond,
		Heartbeat: 50 * time.Millisecond,

		Partitions: strings.Contains(s.name, "partitioned"),
		Delay:      s.commitTime / 2, // each way
		Flags:      flags,

		// On a TLS port that also serves HTTP, etcd logs a warning when any client closes a stream.
		SplitHTTP: auth == certificate,
	}
	c := &realCluster{
		t:        t,
		etcd:     etcdtest.New(t, options),
		ca:       ca,
		networks: map[group]etcdtest.Network{},
	}

	if s.clientNetwork {
		for _, g := range []group{subjects, holders} {
			c.networks[g] = etcdtest.NewNetwork(t, c.etcd.Endpoints())
		}
		c.networks[subjects].Delay(s.latency[0] / 2) // each way
	}
	return c
}

func (c *realCluster) endpoints(g group) []string {
	if n := c.networks[g]; n != nil {
		return n.Endpoints()
	}
	return c.etcd.Endpoints()
}

func (c *realCluster) adminEndpoints() []string { return c.etcd.PlaintextEndpoints() }

func (c *realCluster) issueCertificate() identity {
	return identity{
		files: c.ca.IssueFiles(c.t, c.t.TempDir(), user),
		tls:   &tls.Config{RootCAs: c.ca.Pool(), Certificates: []tls.Certificate{c.ca.Issue(c.t, user)}},
	}
}

// leader reads the metrics, which need no login.
func (c *realCluster) leader() int {
	for {
		for m, endpoint := range c.etcd.MetricsEndpoints() {
			leads, err := etcdtest.Metric(c.t.Context(), "etcd_server_is_leader", endpoint)
			if !assert.NoError(c.t, err) {
				return m // the test has failed, so any member will do
			}
			if leads == 1 {
				return m
			}
		}
	}
}

func (c *realCluster) stop(m int)      { assert.NoError(c.t, c.etcd.Stop(m)) }
func (c *realCluster) kill(ms ...int)  { assert.NoError(c.t, c.etcd.Kill(ms...)) }
func (c *realCluster) freeze(m int)    { assert.NoError(c.t, c.etcd.Freeze(m)) }
func (c *realCluster) thaw(m int)      { assert.NoError(c.t, c.etcd.Thaw(m)) }
func (c *realCluster) isolate(m int)   { assert.NoError(c.t, c.etcd.Isolate(m)) }
func (c *realCluster) rejoin(m int)    { assert.NoError(c.t, c.etcd.Join(m)) }
func (c *realCluster) start(ms ...int) { assert.NoError(c.t, c.etcd.Start(ms...)) }
func (c *realCluster) stall(g group)   { c.networks[g].Hold() }
func (c *realCluster) heal(g group)    { c.networks[g].Heal() }

func (c *realCluster) sever(g group) {
	c.networks[g].Each((*etcdtest.Proxy).Refuse)
	c.networks[g].Cut()
}

var (
	// alertedRPCs matches the series that the stock alert etcdHighNumberOfFailedGRPCRequests
	// counts.
	alertedRPCs = regexp.MustCompile(`^grpc_server_handled_total.*"(Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded)"`)

	// slowMachine matches the warnings that report only how busy the test machine is.
	slowMachine = regexp.MustCompile(`took too long|slow fdatasync|failed to send out heartbeat on time|"msg":"request stats"`)
)

func (c *realCluster) complaints() (all []string) {
	for m, endpoint := range c.etcd.MetricsEndpoints() {
		all = append(all, c.takeFailedRPCs(m, endpoint)...)
		all = append(all, c.takeWarnings(m)...)
	}
	return all
}

// takeFailedRPCs returns a member's series of failed RPCs that have grown since the last call.
func (c *realCluster) takeFailedRPCs(m int, metricsEndpoint string) (all []string) {
	metrics, err := etcdtest.Metrics(c.t.Context(), metricsEndpoint)
	assert.NoError(c.t, err)

	for series, total := range metrics {
		increase := total - c.failed[m][series]
		if increase > 0 && alertedRPCs.MatchString(series) {
			all = append(all, fmt.Sprint(series, " ", increase))
		}
	}
	c.failed[m] = metrics
	return all
}

// takeWarnings returns the warnings that a member has logged since the last call.
func (c *realCluster) takeWarnings(m int) (all []string) {
	log, err := c.etcd.Log(m)
	assert.NoError(c.t, err)

	for line := range strings.Lines(log[c.logged[m]:]) {
		if !slowMachine.MatchString(line) {
			all = append(all, line)
		}
	}
	c.logged[m] = len(log)
	return all
}
