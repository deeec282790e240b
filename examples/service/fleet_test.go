//go:build unix

package main

import (
	"encoding/json"
	"io"
	"net"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

const asService = "SHOP_TEST_SERVICE" // if set, the test binary runs the service

func TestMain(m *testing.M) {
	if os.Getenv(asService) != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

// An event is one line of a replica's log.
type event struct {
	Msg, Replica, Tick, Cause, Address string
}

// A fleet runs each replica of the service as a separate process.
type fleet struct {
	*testing.T
	etcd      string
	events    chan event
	generated map[string]string // maps each tick to the replica that generated its report
	leader    string            // according to the events so far
}

// start starts a replica, which is killed when the test ends.
func (f *fleet) start(replica string) *exec.Cmd {
	f.Helper()
	cmd := exec.Command(os.Args[0],
		"-etcd", f.etcd,
		"-listen", "127.0.0.1:0",
		"-replica", replica,
		"-schedule", "@every 1s",
		"-ttl", "5",
	)
	cmd.Env = append(os.Environ(), asService+"=1")
	cmd.Stderr = os.Stderr
	log, stdout := io.Pipe()
	cmd.Stdout = stdout

	if err := cmd.Start(); err != nil {
		f.Fatal(err)
	}
	f.Cleanup(func() {
		cmd.Process.Kill()
		log.Close()
	})

	go f.readEvents(log)
	return cmd
}

// readEvents forwards the lines of a replica's log until the log is closed.
func (f *fleet) readEvents(log io.Reader) {
	lines := json.NewDecoder(log)
	for {
		var e event
		if err := lines.Decode(&e); err != nil {
			return
		}
		f.events <- e
	}
}

// stop shuts a replica down gracefully, and checks its exit status.
func (f *fleet) stop(replica string, cmd *exec.Cmd) {
	f.Helper()
	cmd.Process.Signal(syscall.SIGTERM)
	if err := cmd.Wait(); err != nil {
		f.Errorf("%s: %v", replica, err)
	}
}

// await returns the next event that has the message msg and satisfies ok. It fails the test if two
// replicas generate the same report.
func (f *fleet) await(msg string, ok func(event) bool) event {
	f.Helper()
	timeout := time.After(time.Minute)
	for {
		select {
		case e := <-f.events:
			f.record(e)
			if e.Msg == msg && ok(e) {
				return e
			}
		case <-timeout:
			f.Fatalf("no replica logged %q", msg)
		}
	}
}

// record keeps track of the leader and of who generated each report.
func (f *fleet) record(e event) {
	f.Helper()
	f.Log(e)

	switch e.Msg {
	case "report generated":
		if other := f.generated[e.Tick]; other != "" {
			f.Errorf("%s and %s both generated the report for %s", other, e.Replica, e.Tick)
		}
		f.generated[e.Tick] = e.Replica
	case "elected leader":
		f.leader = e.Replica
	}
}

func anyReplica(event) bool { return true }

func by(replica string) func(event) bool { return func(e event) bool { return e.Replica == replica } }

func notBy(replica string) func(event) bool {
	return func(e event) bool { return e.Replica != replica }
}

// Three replicas keep a leader and generate each report once through a rolling restart, a SIGKILL
// and a SIGSTOP.
func TestFleet(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	cluster := memetcd.New(memetcd.Config{})
	defer cluster.Close()
	stopServing := cluster.Leader().Serve(listener)
	defer stopServing()

	f := &fleet{
		T:         t,
		etcd:      listener.Addr().String(),
		events:    make(chan event, 1000),
		generated: map[string]string{},
	}
	replicas := map[string]*exec.Cmd{}
	for _, name := range []string{"a", "b", "c"} {
		replicas[name] = f.start(name)
	}
	f.await("elected leader", anyReplica)
	f.await("report generated", anyReplica)

	for _, name := range []string{"a", "b", "c"} {
		f.stop(name, replicas[name])
		if name == f.leader {
			f.await("elected leader", notBy(name))
		}

		replicas[name] = f.start(name)
		address := f.await("listening", by(name)).Address
		f.await("connected", by(name))

		resp := post(t, "http://"+address+"/orders/7/ship")
		if !strings.Contains(resp, "shipped order 7") {
			t.Error(resp)
		}
	}
	f.await("report generated", anyReplica)

	killed := f.leader
	replicas[killed].Process.Kill()
	replicas[killed].Wait()
	f.await("elected leader", notBy(killed))
	f.await("report generated", notBy(killed))
	replicas[killed] = f.start(killed)
	f.await("listening", by(killed))

	frozen := f.leader
	replicas[frozen].Process.Signal(syscall.SIGSTOP)
	f.await("elected leader", notBy(frozen))
	f.await("report generated", notBy(frozen))

	replicas[frozen].Process.Signal(syscall.SIGCONT)
	lost := f.await("locker: locks lost", by(frozen))
	if !strings.Contains(lost.Cause, "lease expired while the process was paused for") {
		t.Error(lost.Cause)
	}
	f.await("report generated", anyReplica)

	for name, replica := range replicas {
		f.stop(name, replica)
	}
}
