package everyday

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// The documented exit statuses that the tests expect.
const (
	statusFree        = 1
	statusCritical    = 2 // from `locker check`
	statusUnknown     = 3 // from `locker check`
	statusUsage       = 64
	statusUnreachable = 69
	statusLost        = 74
	statusBusy        = 75
)

const (
	// giveUpTime is how long a command may keep trying in an outage. It covers the default dial
	// timeout (2 s) and request timeout (5 s), and starting the process on a busy machine.
	giveUpTime = 10 * time.Second

	// shortTTL makes `locker run` depend on its keepalives even in a failure of a few seconds. With
	// shortGrace, it tolerates about as long an election as a library client with the default TTL.
	shortTTL   = 6 * time.Second
	shortGrace = 200 * time.Millisecond
)

// A commandTrial takes one row of commands through a situation.
type commandTrial struct {
	*world
	binary  string
	command command
	stagger time.Duration // delays the start in an outage
	pace    time.Duration // delays the start on a healthy cluster, which a burst of processes would starve
	paused  *invocation   // at its midpoint when the situation begins; nil if the command has none
}

func (t *commandTrial) String() string {
	return strings.TrimSpace("locker " + t.command.line + " " + t.command.variant)
}

// prepare runs a long-running command to its midpoint.
func (t *commandTrial) prepare(s situation) error {
	if t.command.begin == nil || s.outage {
		return nil
	}

	time.Sleep(t.pace)
	t.paused = t.newInvocation(t.holder)
	t.paused.short = true
	return t.command.begin(t.paused)
}

// succeed expects a new invocation to succeed. It waits for the failure to be in place, because
// most commands would otherwise exit before it strikes.
func (t *commandTrial) succeed() error {
	<-t.struck
	time.Sleep(t.pace)
	return t.complete()
}

// survive expects the paused invocation to succeed.
func (t *commandTrial) survive(s situation) error {
	if t.paused == nil {
		return nil
	}

	time.Sleep(t.pace)
	t.paused.blockerLost = s.holderLost
	return t.command.finish(t.paused)
}

// endure expects a new invocation to report in time that etcd is unreachable.
func (t *commandTrial) endure(situation) error {
	status := statusUnreachable
	if t.command.subcommand() == "check" {
		status = statusUnknown
	}

	time.Sleep(t.stagger) // a burst of new processes would starve the calls, which must return promptly
	in := t.newInvocation(t.rival)
	if err := in.start(); err != nil {
		return err
	}
	return in.exit(giveUpTime, status)
}

// recover expects a new invocation to succeed as soon as etcd grants locks again.
func (t *commandTrial) recover(deadline time.Time) error {
	if err := t.recoverBy(t.rival, deadline); err != nil {
		return wrap("rival", err)
	}
	return t.complete()
}

// complete runs the command from start to finish.
func (t *commandTrial) complete() error {
	in := t.newInvocation(t.rival)
	if t.command.begin != nil {
		if err := t.command.begin(in); err != nil {
			return err
		}
	}
	return t.command.finish(in)
}

// An invocation is one execution of a command, on a lock that no other invocation shares.
type invocation struct {
	*process // nil until start
	trial    *commandTrial
	name     string // the lock's name
	token    int64  // the lock's fencing token, once it is detached
	short    bool   // `locker run` uses shortTTL instead of its default

	blocker     locker.Client // holds the lock that the command waits for or observes
	blocked     locker.Report // the blocker's acquisition
	blockerLost bool          // the blocker cannot release the lock, so its lease has to expire
}

func (t *commandTrial) newInvocation(blocker locker.Client) *invocation {
	return &invocation{trial: t, name: t.newName(), blocker: blocker}
}

// The job of every `locker run` prints jobStarted, and then runs until its stdin is closed.
const (
	jobStarted = "job-started"
	job        = "echo " + jobStarted + "; read line; exit 0"
)

// start starts the row's command line.
func (in *invocation) start() (err error) {
	in.process, err = in.spawn(in.trial.command.line)
	return err
}

// spawn starts a command line as the service's user, on the network of the clients under test.
func (in *invocation) spawn(line string) (*process, error) {
	placeholders := strings.NewReplacer("NAME", in.name, "TOKEN", fmt.Sprint(in.token))
	words := strings.Fields(placeholders.Replace(line))
	subcommand, args := words[0], words[1:]

	argv := []string{in.trial.binary, subcommand}
	if subcommand == "run" {
		argv = append(argv, "-value", ours)
		if in.short {
			argv = append(argv, "-ttl", shortTTL.String(), "-grace", shortGrace.String())
		}
		args = append(args, "--", "sh", "-c", job)
	}
	argv = append(argv, args...)

	onTerminal := subcommand == "top"
	return startProcess(in.trial.t, argv, in.trial.environment(), onTerminal)
}

// environment returns all environment variables of a command.
func (t *commandTrial) environment() []string {
	env := []string{
		"PATH=" + os.Getenv("PATH"),
		"TERM=xterm",
		"TZ=UTC",
		"ETCDCTL_ENDPOINTS=" + strings.Join(t.endpoints(subjects), ","),
		"GOMAXPROCS=1", // idle scheduler threads waste CPU time that the clusters need
	}

	switch t.auth {
	case password:
		env = append(env, "ETCDCTL_USER="+user, "ETCDCTL_PASSWORD="+etcdtest.PasswordOf(user))
	case certificate:
		files := t.identity.files
		env = append(env, "ETCDCTL_CACERT="+files.CA, "ETCDCTL_CERT="+files.Cert, "ETCDCTL_KEY="+files.Key)
	}
	return env
}

// run runs the row's command line, and expects it to exit with status.
func (in *invocation) run(status int) error {
	if err := in.start(); err != nil {
		return err
	}
	return in.exit(progress, status)
}

// context bounds a call that sets up or checks the state of etcd.
func (in *invocation) context() (context.Context, context.CancelFunc) {
	return context.WithTimeout(in.trial.t.Context(), progress)
}

// block has the blocker acquire the lock.
func (in *invocation) block() error {
	ctx, cancel := in.context()
	defer cancel()

	in.blocked = lock(ctx, in.blocker, in.name)
	return wrap("rival", in.blocked.Err)
}

// unblock has the blocker release the lock, if it still can.
func (in *invocation) unblock() error {
	if in.blockerLost {
		return nil
	}
	return wrap("rival", in.blocked.Unlock())
}

// finishJob records a successful run of a job for a tick.
func (in *invocation) finishJob(name string, tick time.Time) error {
	ctx, cancel := in.context()
	defer cancel()

	err := ran(in.trial.rival.Once(ctx, name, theirs, tick, noWork))
	return wrap("rival", err)
}

// holders returns the locks in etcd whose names begin with the invocation's.
func (in *invocation) holders() ([]locker.Holder, error) {
	ctx, cancel := in.context()
	defer cancel()

	holders, err := in.trial.rival.Holders(ctx, in.name)
	return holders, wrap("rival", err)
}

// isFree expects the lock to have no holder and no waiter.
func (in *invocation) isFree() error {
	holders, err := in.holders()
	if len(holders) > 0 {
		return fmt.Errorf("the lock is not free: %+v", holders)
	}
	return err
}
