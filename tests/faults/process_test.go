package faults

import (
	"encoding/json"
	"io"
	"os"
	"os/exec"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A process is the parent's view of a client process.
type process struct {
	number, slot int
	cmd          *exec.Cmd
	in           io.WriteCloser
	started      chan struct{} // closed when the client has connected to etcd
	idle         chan struct{} // closed when the client is idle
	gone         chan struct{} // closed when the process has exited and records is complete
	records      []record      // safe to read once gone is closed
	killed       instant       // when the campaign killed the process, or 0
}

const (
	// clientEnv is the environment variable that makes the test binary run as a client. Its value
	// is a JSON config.
	clientEnv = "LOCKER_TEST_CLIENT"

	prefix = "faults/" // the prefix of all lock names
)

// The commands that a client reads from its standard input.
const (
	finishCommand = "finish\n"                      // stop working
	exitCommand   = "an exit that the test wants\n" // exit inside a Share callback
	panicCommand  = "a panic that the test wants\n" // panic inside a Share callback
)

// A config is what the parent tells a new client.
type config struct {
	Seed       uint64
	Number     int
	Slot       int
	Endpoints  []string
	Password   string
	Measure    bool    // print measured records
	ShareOnly  bool    // call only Share
	FaultsEnd  instant // 0 if there are no faults
	Partitions int     // the number to use once the faults have ended
}

// spawn starts a client, and waits until it has connected.
func (c *campaign) spawn(slot int) *process {
	p := c.newProcess(slot)
	cfg, err := json.Marshal(config{
		Seed:       *seed,
		Number:     p.number,
		Slot:       slot,
		Endpoints:  c.networks[slot].Endpoints(),
		Password:   c.password,
		Measure:    c.measure,
		ShareOnly:  c.shareOnly,
		FaultsEnd:  c.faultsEnd,
		Partitions: c.partitions,
	})
	require.NoError(c.t, err)

	p.cmd = exec.Command(os.Args[0])
	p.cmd.Env = append(os.Environ(), clientEnv+"="+string(cfg))
	p.cmd.Stderr = os.Stderr
	p.in, err = p.cmd.StdinPipe()
	require.NoError(c.t, err)
	out, err := p.cmd.StdoutPipe()
	require.NoError(c.t, err)

	require.NoError(c.t, p.cmd.Start())
	c.t.Cleanup(func() {
		p.cmd.Process.Kill()
		<-p.gone
	})
	go p.collect(out)

	etcdtest.ReceiveWithin(c.t, p.started, 2*time.Minute)
	return p
}

// newProcess adds a process to the campaign, without starting it.
func (c *campaign) newProcess(slot int) *process {
	c.mu.Lock()
	defer c.mu.Unlock()

	p := &process{
		number:  len(c.all),
		slot:    slot,
		started: make(chan struct{}),
		idle:    make(chan struct{}),
		gone:    make(chan struct{}),
	}
	c.all = append(c.all, p)
	return p
}

// collect reads the records that the process prints, and waits for it to exit.
func (p *process) collect(out io.Reader) {
	defer close(p.gone)
	defer p.cmd.Wait()

	lines := json.NewDecoder(out)
	for {
		r := record{by: p}
		if err := lines.Decode(&r); err != nil {
			return // a killed process may have printed half a line
		}

		switch r.Kind {
		case started:
			close(p.started)
		case idle:
			close(p.idle)
		}
		p.records = append(p.records, r)
	}
}

func (p *process) kill() {
	p.killed = now()
	p.cmd.Process.Kill()
	<-p.gone
}
