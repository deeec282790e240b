package lockerprometheus_test

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/PumpkinSeed/locker"
	lockerprometheus "github.com/PumpkinSeed/locker/extra/prometheus"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/lockertest"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestMain starts an in-memory etcd server for the examples.
func TestMain(m *testing.M) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}

	cluster := memetcd.New(memetcd.Config{})
	defer cluster.Close()
	stop := cluster.Leader().Serve(listener)
	defer stop()

	os.Setenv("LOCKER_ENDPOINTS", listener.Addr().String())
	m.Run()
}

// kindOf returns "orders" for "orders/7".
func kindOf(lock string) string {
	kind, _, _ := strings.Cut(lock, "/")
	return kind
}

func ExampleNew() {
	endpoints := strings.Split(cmp.Or(os.Getenv("LOCKER_ENDPOINTS"), "127.0.0.1:2379"), ",")
	config := clientv3.Config{Endpoints: endpoints}
	registry := prometheus.NewRegistry()

	metrics := lockerprometheus.New("shop", func(lock string) string {
		kind, _, _ := strings.Cut(lock, "/") // "orders" for "orders/7"
		return kind
	})
	client, err := locker.NewFromConfig(context.Background(), config, 15, locker.WithObserver(metrics.Observe))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	registry.MustRegister(metrics.Collector(client))

	report := client.Lock("orders/7", "worker 7", nil) // stands in for the service's own locks
	if report.Err != nil {
		log.Panic(report.Err)
	}

	// A service would serve this handler at /metrics.
	handler := promhttp.HandlerFor(registry, promhttp.HandlerOpts{})
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, httptest.NewRequest("GET", "/metrics", nil))
	for line := range strings.Lines(w.Body.String()) {
		if strings.HasPrefix(line, "locker_held") {
			fmt.Print(line)
		}
	}
	// Output:
	// locker_held{client="shop"} 1
}

func scrape(registry *prometheus.Registry) string {
	handler := promhttp.HandlerFor(registry, promhttp.HandlerOpts{})
	resp := httptest.NewRecorder()
	handler.ServeHTTP(resp, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	return resp.Body.String()
}

// One registry can hold the metrics of two clients.
func TestCollector(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		registry := prometheus.NewPedanticRegistry()
		clients := map[string]locker.Client{}
		for _, name := range []string{"shop", "billing"} {
			metrics := lockerprometheus.New(name, kindOf)
			clients[name] = server.NewClient(locker.WithObserver(metrics.Observe))
			registry.MustRegister(metrics.Collector(clients[name]))
		}

		held := clients["billing"].Lock("orders/7", "v", nil)
		released := make(chan error)
		go func() {
			time.Sleep(10 * time.Second)
			released <- held.Unlock()
		}()

		require.Equal(t, locker.Fail, clients["shop"].Lock("orders/7", "v", nil).Msg)
		require.NoError(t, clients["shop"].LockWait(t.Context(), "orders/7", "v", nil).Err)
		require.NoError(t, <-released)
		synctest.Wait()

		text := scrape(registry)
		for _, line := range []string{
			`locker_healthy{client="shop"} 1`,
			`locker_held{client="billing"} 0`,
			`locker_held{client="shop"} 1`,
			`locker_wait_seconds_sum{client="shop",lock="orders"} 10`,
			`locker_hold_seconds_sum{client="billing",lock="orders"} 10`,
			`locker_events_total{client="shop",event="refused",lock="orders"} 1`,
			`locker_events_total{client="billing",event="released",lock="orders"} 1`,
			`locker_events_total{client="shop",event="lost",lock="orders"} 0`,
		} {
			require.Contains(t, text, line+"\n")
		}

		server.Freeze()
		time.Sleep(lockertest.TTL)
		text = scrape(registry)
		require.Contains(t, text, `locker_healthy{client="shop"} 0`)
		require.Contains(t, text, `locker_events_total{client="shop",event="lost",lock="orders"} 1`)
	})
}

// When you replace a client, for example after a configuration change, unregister the old client's
// collector before you register the new one.
func ExampleMetrics_Collector() {
	registry := prometheus.NewRegistry()
	metrics := lockerprometheus.New("shop", nil)

	connect := func() locker.Client {
		endpoints := strings.Split(cmp.Or(os.Getenv("LOCKER_ENDPOINTS"), "127.0.0.1:2379"), ",")
		config := clientv3.Config{Endpoints: endpoints}
		client, err := locker.NewFromConfig(context.Background(), config, 15, locker.WithObserver(metrics.Observe))
		if err != nil {
			log.Fatal(err)
		}
		return client
	}

	client := connect()
	registry.MustRegister(metrics.Collector(client))

	replacement := connect()
	defer replacement.Close()
	registry.Unregister(metrics.Collector(client))
	registry.MustRegister(metrics.Collector(replacement))
	client.Close()

	fmt.Println("client replaced")
	// Output:
	// client replaced
}

// A registry accepts a new client's collector once the old one has been unregistered.
func TestCollector_OfANewClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		registry := prometheus.NewPedanticRegistry()

		var last prometheus.Collector
		for i, metrics := range []*lockerprometheus.Metrics{
			lockerprometheus.New("shop", kindOf),
			lockerprometheus.New("shop", kindOf),
		} {
			client := server.NewClient(locker.WithObserver(metrics.Observe))
			if i > 0 {
				require.Error(t, registry.Register(metrics.Collector(client)))
				require.True(t, registry.Unregister(last))
			}
			last = metrics.Collector(client)
			require.NoError(t, registry.Register(last))

			name := strings.Repeat("a", i+1)
			require.NoError(t, client.Lock(name, "v", nil).Err)
			synctest.Wait()
			require.Contains(t, scrape(registry), `lock="`+name+`"} 1`)
		}
	})
}

// Without a label function, all locks share one time series.
func TestNew_WithoutLabels(t *testing.T) {
	metrics := lockerprometheus.New("shop", nil)
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(metrics.Collector(locker.Client{}))
	require.Contains(t, scrape(registry), `locker_events_total{client="shop",event="lost",lock=""} 0`)

	metrics.Observe(locker.Event{Kind: locker.Acquired, Name: "orders/7"})
	require.Contains(t, scrape(registry), `locker_wait_seconds_count{client="shop",lock=""} 1`)
}

// A lock name that comes from a URL can contain arbitrary bytes. It must not crash the process, and
// two names must not share a time series.
func TestObserve_AnyName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		metrics := lockerprometheus.New("shop \xff", func(lock string) string { return lock })
		client := lockertest.NewServer(t).NewClient(locker.WithObserver(metrics.Observe))
		registry := prometheus.NewPedanticRegistry()
		registry.MustRegister(metrics.Collector(client))

		for _, name := range []string{"caf\xe9", "caf\xe8", "caf\uFFFD", "café", "a\x00\n\"b\\"} {
			require.NoError(t, client.Lock(name, "v", nil).Err)
		}
		synctest.Wait()

		text := scrape(registry)
		for _, label := range []string{`\"caf\\xe9\"`, `\"caf\\xe8\"`, "caf\uFFFD", "café", "a\x00" + `\n\"b\\`} {
			require.Contains(t, text, `locker_wait_seconds_count{client="\"shop \\xff\"",lock="`+label+"\"} 1\n")
		}
	})
}

// exported returns the names of all metrics, and the text of a scrape.
func exported(t *testing.T) (names []string, text string) {
	metrics := lockerprometheus.New("shop", nil)
	metrics.Observe(locker.Event{Kind: locker.Acquired})
	metrics.Observe(locker.Event{Kind: locker.Released})
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(metrics.Collector(locker.Client{}))

	families, err := registry.Gather()
	require.NoError(t, err)
	for _, family := range families {
		names = append(names, family.GetName())
	}
	return names, scrape(registry)
}

// The dashboard shows every exported metric, and no others.
func TestDashboard(t *testing.T) {
	dashboard, err := os.ReadFile("dashboard.json")
	require.NoError(t, err)
	shown := map[string]bool{}
	for _, name := range regexp.MustCompile(`locker_[a-z_]+`).FindAllString(string(dashboard), -1) {
		shown[strings.TrimSuffix(name, "_bucket")] = true
	}

	names, _ := exported(t)
	require.Len(t, shown, len(names))
	for _, name := range names {
		require.True(t, shown[name], name)
	}
}

// The collector exports every metric and label that the alerts use. promtool tests the alerts
// themselves.
func TestAlerts(t *testing.T) {
	alerts, err := os.ReadFile("alerts.yml")
	require.NoError(t, err)
	names, text := exported(t)

	used := regexp.MustCompile(`(locker_[a-z_]+)(?:{(.*?)})?`).FindAllStringSubmatch(string(alerts), -1)
	require.NotEmpty(t, used)
	for _, match := range used {
		name, labels := match[1], match[2]
		require.Contains(t, names, name)
		require.Regexp(t, "(?m)^"+name+`\{.*`+labels, text)
	}

	for _, match := range regexp.MustCompile(`\$labels\.([a-z]+)`).FindAllStringSubmatch(string(alerts), -1) {
		if label := match[1]; label != "instance" { // Prometheus adds it
			require.Contains(t, text, label+`="`)
		}
	}
}
