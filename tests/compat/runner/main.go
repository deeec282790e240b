// Command runner imitates `locker run` with calls to the library, so that tests can give both the
// same command line. Tests build it with two versions of locker.
//
//	runner run [-try] [-s | -x | -n SLOTS | -once TIME] [-ttl TTL] [-value VALUE] NAME -- COMMAND...
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker"
)

var (
	try    = flag.Bool("try", false, "don't wait for the lock")
	reader = flag.Bool("s", false, "acquire a read lock")
	writer = flag.Bool("x", false, "acquire a write lock")
	slots  = flag.Int("n", 0, "acquire one of this many semaphore slots")
	once   = flag.String("once", "", "run a job for this tick, in RFC 3339 format")
	ttl    = flag.Duration("ttl", time.Minute, "the lease's TTL")
	value  = flag.String("value", "runner", "the lock's value")
)

func main() {
	flag.CommandLine.Parse(os.Args[2:])
	name := flag.Arg(0)
	argv := flag.Args()[2:] // after the name and --
	err := run(context.Background(), name, argv)

	// These are the exit statuses of `locker run`.
	var failed *exec.ExitError
	switch {
	case errors.Is(err, locker.ErrLost):
		os.Exit(74)
	case errors.As(err, new(locker.LockDenied)):
		os.Exit(75)
	case errors.As(err, &failed):
		os.Exit(failed.ExitCode())
	case err != nil:
		log.Fatal(err)
	}
}

func run(ctx context.Context, name string, argv []string) (err error) {
	const timeout = 10 // seconds
	endpoints := strings.Split(os.Getenv("ETCDCTL_ENDPOINTS"), ",")
	client, err := locker.New(endpoints, timeout, int64(ttl.Seconds()), ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, client.Close()) }()
	if *try {
		client = client.WaitAtMost(0)
	}

	command := func(ctx context.Context, token int64) error {
		cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
		cmd.Env = append(os.Environ(), fmt.Sprint("LOCKER_TOKEN=", token))
		cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
		return cmd.Run()
	}

	switch {
	case *reader:
		return client.ReadLock(name).Do(ctx, *value, command)
	case *writer:
		return client.WriteLock(name).Do(ctx, *value, command)
	case *slots > 0:
		return client.Semaphore(name, *slots).Do(ctx, *value, func(ctx context.Context, _ int, token int64) error {
			return command(ctx, token)
		})
	case *once != "":
		tick, err := time.Parse(time.RFC3339, *once)
		if err != nil {
			return err
		}
		_, err = client.Once(ctx, name, *value, tick, command)
		return err
	}
	return client.Do(ctx, name, *value, command)
}
