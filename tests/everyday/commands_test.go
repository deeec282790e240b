package everyday

import (
	"encoding/json"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A command exercises one form of a subcommand of locker from start to finish, as a black box. It
// checks exit statuses, JSON, lock names and values, and the state of etcd, but never the wording
// of a message.
type command struct {
	line    string // the arguments, with placeholders NAME and TOKEN; `run` also gets a value and a job
	variant string // tells rows with the same line apart

	// begin runs a long-running command to its midpoint, where it holds, waits for or watches the
	// lock, so that a failure can strike it there. It is nil for commands that exit on their own.
	begin  step
	finish step
}

// A step advances an invocation or checks its result.
type step func(in *invocation) error

// onceTick is the tick of `run -once`.
const onceTick = "2020-01-02T03:04:05Z"

const acquireLine = "acquire -ttl 1h -value " + ours + " NAME"

var commands = []command{
	{line: "run NAME", begin: acquires, finish: releases("")},
	{
		line:    "run NAME",
		variant: "behind a holder",
		begin:   steps(blocked, started, queues),
		finish:  steps(unblocked, prints(jobStarted), releases("")),
	},
	{line: "run -try NAME", variant: "behind a holder", finish: steps(blocked, exits(statusBusy), skipsJob)},
	{line: "run -every 24h NAME", begin: acquires, finish: steps(releases(""), recordsTick("T00:00:00Z"))},
	{
		line:   "run -once " + onceTick + " NAME",
		begin:  acquires,
		finish: steps(releases(""), recordsTick(onceTick), exits(0), skipsJob),
	},
	{line: "run -s NAME", begin: acquires, finish: releases(readerKey)},
	{line: "run -x NAME", begin: acquires, finish: releases(writerKey)},
	{line: "run -n 2 NAME", begin: acquires, finish: releases(slotKey)},

	{
		line:    acquireLine,
		variant: "behind a holder, then release",
		begin:   steps(blocked, started, queues),
		finish:  steps(unblocked, detaches),
	},
	{line: acquireLine + " -try", variant: "behind a holder", finish: steps(blocked, exits(statusBusy), heldBy("", theirs))},
	{line: "extend -token TOKEN NAME", finish: steps(rivalDetaches, exits(0), rivalReleases)},
	{line: "extend -token 1 NAME", variant: "of a lost lock", finish: exits(statusLost)},

	{line: "list -json NAME", finish: steps(blocked, exits(0), printsJSON(object{Held: true, Value: theirs}))},
	{line: "list -clients NAME", finish: steps(blocked, exits(0), prints("NAME", theirs))},
	{line: "list -jobs NAME", finish: steps(jobFinished(""), exits(0), prints("NAME"))},

	{line: "get -json NAME", finish: steps(blocked, exits(0), printsJSON(object{Value: theirs}))},
	{line: "get NAME", variant: "of a free lock", finish: exits(statusFree)},

	{
		line:   "watch -json NAME",
		begin:  steps(blocked, started, printsJSON(object{Held: true, Value: theirs})),
		finish: steps(unblocked, printsJSON(object{Held: false}), terminates),
	},
	{
		line:   "top NAME",
		begin:  steps(rivalHolds("-a", "first-value"), started, prints("NAME-a", "first-value")),
		finish: steps(rivalHolds("-b", "second-value"), prints("NAME-b", "second-value"), quits),
	},

	{line: "release NAME", finish: steps(blocked, exits(statusUsage), heldBy("", theirs))},
	{line: "release -force NAME", finish: evictsHolder},

	{line: "check NAME", finish: steps(jobFinished(""), exits(0))},
	{line: "check -within 1ns NAME", variant: "of an overdue job", finish: steps(jobFinished(""), exits(statusCritical))},
	{line: "check NAME/", finish: steps(jobFinished("/job"), exits(0))},
}

// offlineSubcommands never talk to etcd, so they need no row in commands.
var offlineSubcommands = []string{"completion", "help", "version"}

func (c command) subcommand() string { return strings.Fields(c.line)[0] }

func testEverySubcommandHasARow(t *testing.T, binary string) {
	out, err := exec.CommandContext(t.Context(), binary, "completion", "words", "", "").Output()
	require.NoError(t, err)

	var offered []string
	for line := range strings.Lines(string(out)) {
		if fields := strings.Fields(line); len(fields) > 0 && !strings.HasPrefix(fields[0], "-") {
			offered = append(offered, fields[0])
		}
	}

	covered := slices.Clone(offlineSubcommands)
	for _, c := range commands {
		covered = append(covered, c.subcommand())
	}

	require.Subset(t, offered, covered, "the completions must list every subcommand")
	for _, name := range offered {
		if !slices.Contains(covered, name) {
			t.Errorf("locker %s has no row in commands; add one, or add it to offlineSubcommands if it never talks to etcd", name)
		}
	}
}

// These suffixes follow the lock's name in the key that `locker run` holds.
const (
	readerKey = "/.rw/reader/"
	writerKey = "/.rw/door"
	slotKey   = "/.slots/#"
)

// steps runs steps in order until one fails.
func steps(all ...step) step {
	return func(in *invocation) error {
		for _, step := range all {
			if err := step(in); err != nil {
				return err
			}
		}
		return nil
	}
}

var (
	started   step = (*invocation).start
	blocked   step = (*invocation).block
	unblocked step = (*invocation).unblock
)

// exits runs the command line to completion.
func exits(status int) step { return func(in *invocation) error { return in.run(status) } }

// prints waits for words in the standard output. NAME stands for the lock.
func prints(words ...string) step {
	return func(in *invocation) error {
		words := slices.Clone(words)
		for i := range words {
			words[i] = strings.ReplaceAll(words[i], "NAME", in.name)
		}
		return in.prints(words...)
	}
}

// An object holds the checked fields of a line of -json output.
type object struct {
	Held  bool
	Value string
}

// printsJSON waits until the latest line of output describes the lock as want.
func printsJSON(want object) step {
	return func(in *invocation) error {
		return in.await(fmt.Sprintf("%+v as JSON", want), func(stdout string) bool {
			lastBreak := strings.LastIndex(strings.TrimSpace(stdout), "\n")
			lastLine := stdout[lastBreak+1:]

			var got struct {
				object
				Name string
			}
			err := json.Unmarshal([]byte(lastLine), &got)
			return err == nil && got.Name == in.name && got.object == want
		})
	}
}

// heldBy expects etcd to have a holder with this value, whose key continues the name with suffix.
func heldBy(suffix, value string) step {
	return func(in *invocation) error {
		holders, err := in.holders()
		if err != nil {
			return err
		}

		for _, h := range holders {
			if strings.HasPrefix(h.Name, in.name+suffix) && strings.HasSuffix(h.Value, value) {
				return nil
			}
		}
		return in.errorf("%s%s is not held by %q: %+v", in.name, suffix, value, holders)
	}
}

// acquires starts `locker run`, and waits for its job to start.
var acquires = steps(started, prints(jobStarted))

// releases expects `locker run` to still hold its lock, and to release it when the job exits.
func releases(suffix string) step {
	return steps(heldBy(suffix, ours), exitsWithJob, (*invocation).isFree)
}

// exitsWithJob lets the job exit, and expects `locker run` to succeed.
func exitsWithJob(in *invocation) error {
	in.stdin.Close()
	return in.exit(progress, 0)
}

// detaches expects `locker acquire` to exit with the lock held, and its token to release the lock.
func detaches(in *invocation) error {
	if err := in.exit(progress, 0); err != nil {
		return err
	}
	if err := heldBy("", ours)(in); err != nil {
		return err
	}

	token := in.stdout.String()
	release, err := in.spawn("release -force -token " + token + " NAME")
	if err != nil {
		return wrap("release", err)
	}
	if err := release.exit(progress, 0); err != nil {
		return wrap("release", err)
	}
	return in.isFree()
}

// queues polls etcd until it shows the command as a waiter. No call of the API reports that event.
func queues(in *invocation) error {
	deadline := time.After(progress)
	for pause := minPoll; ; pause = min(2*pause, maxPoll) {
		select {
		case <-in.exited:
			return in.errorf("ended (%v) instead of waiting", in.cmd.ProcessState)
		case <-deadline:
			return in.errorf("did not join the queue within %v", progress)
		case <-time.After(pause):
		}

		holders, _ := in.holders() // after an error, poll again
		if len(holders) == 1 && len(holders[0].Waiters) == 1 {
			return skipsJob(in)
		}
	}
}

func skipsJob(in *invocation) error {
	if strings.Contains(in.stdout.String(), jobStarted) {
		return in.errorf("ran the job")
	}
	return nil
}

// recordsTick expects the job's last finished tick to end in suffix.
func recordsTick(suffix string) step {
	return func(in *invocation) error {
		tick, err := in.trial.rival.Get(in.name + "/.once")
		if err != nil || !strings.HasSuffix(tick, suffix) {
			return in.errorf("the last finished tick is %q (error: %v), want one that ends in %q", tick, err, suffix)
		}
		return nil
	}
}

// jobFinished records a successful run of the job NAME+suffix.
func jobFinished(suffix string) step {
	return func(in *invocation) error { return in.finishJob(in.name+suffix, time.Now()) }
}

// rivalHolds has the rival acquire NAME+suffix, and hold it until the situation is over.
func rivalHolds(suffix, value string) step {
	return func(in *invocation) error {
		ctx, cancel := in.context()
		defer cancel()

		r := in.trial.rival.LockWait(ctx, in.name+suffix, value, nil)
		return wrap("rival", r.Err)
	}
}

// rivalDetaches has the rival acquire the lock and detach it.
func rivalDetaches(in *invocation) (err error) {
	ctx, cancel := in.context()
	defer cancel()

	r := lock(ctx, in.trial.rival, in.name)
	if r.Err != nil {
		return wrap("rival", r.Err)
	}
	in.token, err = r.Detach(ctx, time.Hour)
	return wrap("rival", err)
}

// rivalReleases expects the detached lock to still have its token, and releases it.
func rivalReleases(in *invocation) error {
	ctx, cancel := in.context()
	defer cancel()
	return wrap("rival", in.trial.rival.Release(ctx, in.name, in.token))
}

func terminates(in *invocation) error {
	if err := in.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		return in.errorf("SIGTERM: %v", err)
	}
	return in.exit(progress, 0, signalStatus(syscall.SIGTERM))
}

func quits(in *invocation) error {
	if _, err := io.WriteString(in.stdin, "q"); err != nil {
		return in.errorf("typing q: %v", err)
	}
	return in.exit(progress, 0)
}

// evictsHolder expects `release -force` to take the lock from a `locker run`, and to leave it free.
func evictsHolder(in *invocation) error {
	in.short = true // release waits for the holder to notice the loss, which takes up to a TTL
	holder, err := in.spawn("run NAME")
	if err != nil {
		return wrap("holder", err)
	}
	if err := holder.prints(jobStarted); err != nil {
		return wrap("holder", err)
	}

	if err := in.start(); err != nil {
		return err
	}
	if err := in.exit(shortTTL+progress, 0); err != nil {
		return err
	}

	if err := holder.exit(progress, statusLost); err != nil {
		return wrap("holder", err)
	}
	return in.isFree()
}
