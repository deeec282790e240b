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

func (f *fleet) start(replica string) *exec.Cmd {
	f.Helper()
	cmd := exec.Command(os.Args[0], "-etcd", f.etcd, "-listen", "127.0.0.1:0", "-replica", replica, "-schedule", "@every 1s", "-ttl", "5")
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
	go func() {
		for lines := json.NewDecoder(log); ; {
			var e event
			if lines.Decode(&e) != nil {
				return
			}
			f.events <- e
		}
	}()
	return cmd
}

// await returns the next event that has the message msg and satisfies ok. It fails the test if two
// replicas generate the same report.
func (f *fleet) await(msg string, ok func(event) bool) event {
	f.Helper()
	for timeout := time.After(time.Minute); ; {
		select {
		case e := <-f.events:
			f.Log(e)
			if e.Msg == "report generated" {
				if other := f.generated[e.Tick]; other != "" {
					f.Errorf("%s and %s both generated the report for %s", other, e.Replica, e.Tick)
				}
				f.generated[e.Tick] = e.Replica
			}
			if e.Msg == "elected leader" {
				f.leader = e.Replica
			}
			if e.Msg == msg && ok(e) {
				return e
			}
		case <-timeout:
			f.Fatalf("no replica logged %q", msg)
		}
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
	defer cluster.Leader().Serve(listener)()
	f := &fleet{T: t, etcd: listener.Addr().String(), events: make(chan event, 1000), generated: map[string]string{}}
	replicas := map[string]*exec.Cmd{}
	for _, name := range []string{"a", "b", "c"} {
		replicas[name] = f.start(name)
	}
	f.await("elected leader", anyReplica)
	f.await("report generated", anyReplica)

	for _, name := range []string{"a", "b", "c"} {
		replicas[name].Process.Signal(syscall.SIGTERM)
		if err := replicas[name].Wait(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if name == f.leader {
			f.await("elected leader", notBy(name))
		}
		replicas[name] = f.start(name)
		address := f.await("listening", by(name)).Address
		f.await("connected", by(name))
		if resp := post(t, "http://"+address+"/orders/7/ship"); !strings.Contains(resp, "shipped order 7") {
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
	if lost := f.await("locker: locks lost", by(frozen)); !strings.Contains(lost.Cause, "lease expired while the process was paused for") {
		t.Error(lost.Cause)
	}
	f.await("report generated", anyReplica)
	for name, replica := range replicas {
		replica.Process.Signal(syscall.SIGTERM)
		if err := replica.Wait(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}
