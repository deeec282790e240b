// Command worker repeatedly acquires and releases a lock. Tests build it with two versions of
// locker.
//
//	worker ENDPOINTS NAME VALUE STORE SLOTS
//
// It prints VALUE each time it acquires the lock, and releases the lock after reading a line from
// standard input. On EOF, it releases the lock and exits. STORE is a file that contains the highest
// fencing token so far. Each holder locks that file with flock(2), and fails if another process has
// it locked or if its own token isn't higher.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker"
)

// A hold is an acquired lock or semaphore slot. Each slot uses a separate STORE file.
type hold struct {
	report  locker.Report
	slot    string
	release func() error
}

// acquire waits for the lock, or a slot if there are any. The build tag "migration" replaces it.
var acquire = func(client locker.Client, name, value string, slots int) hold {
	if slots > 0 {
		r := client.Semaphore(name, slots).LockWait(context.Background(), value)
		return hold{report: r, slot: strconv.Itoa(r.Slot), release: r.Unlock}
	}
	return hold{
		report:  client.LockWait(context.Background(), name, value, nil),
		release: func() error { return client.Unlock(name, nil) },
	}
}

func main() {
	if err := work(strings.Split(os.Args[1], ","), os.Args[2], os.Args[3], os.Args[4]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func work(endpoints []string, name, value, store string) error {
	slots, err := strconv.Atoi(os.Args[5])
	if err != nil {
		return err
	}

	const timeout, ttl = 10, 60 // seconds
	client, err := locker.New(endpoints, timeout, ttl, context.Background())
	if err != nil {
		return err
	}

	in := bufio.NewReader(os.Stdin)
	for err == nil {
		h := acquire(client, name, value, slots)
		if h.report.Err != nil {
			return h.report.Err
		}

		err = visit(store+h.slot, value, h.report, in)
		if releaseErr := h.release(); releaseErr != nil {
			return errors.Join(err, releaseErr)
		}
	}

	if err == io.EOF {
		err = nil
	}
	return errors.Join(err, client.Close())
}

// visit checks the fencing token, and keeps the file store locked until it has read a line from in.
// If the process is killed, the kernel unlocks the file.
func visit(store, value string, report locker.Report, in *bufio.Reader) error {
	file, err := os.OpenFile(store, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	defer file.Close()
	if err := unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		return fmt.Errorf("two processes hold the lock: %w", err)
	}

	var highest int64
	if _, err := fmt.Fscan(file, &highest); err != nil && err != io.EOF {
		return err
	}
	if report.Token <= highest {
		return fmt.Errorf("token %d after token %d", report.Token, highest)
	}
	if _, err := file.WriteAt(fmt.Appendln(nil, report.Token), 0); err != nil {
		return err
	}

	fmt.Println(value)
	_, err = in.ReadString('\n')
	if !report.Held() {
		return errors.Join(err, errors.New("the lock was lost"))
	}
	return err
}
