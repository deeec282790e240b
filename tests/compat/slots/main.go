// Command slots keeps a semaphore busy from many goroutines. Tests build it with two versions of
// locker.
//
//	slots ENDPOINTS NAME FILE
//
// Each holder also locks a file for its slot with flock(2), and stores its fencing token there. The
// program fails if a slot has two holders, or if its token doesn't increase.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/PumpkinSeed/locker"
)

// Three programs have more workers than there are slots, so the semaphore is sometimes full.
const (
	slots   = 20
	workers = 12
	turns   = 40 // per worker
)

func main() {
	const timeout, ttl = 10, 15 // seconds
	client, err := locker.New(strings.Split(os.Args[1], ","), timeout, ttl, context.Background())
	if err != nil {
		log.Fatal(err)
	}
	sem := client.Semaphore(os.Args[2], slots)

	var working sync.WaitGroup
	for worker := range workers {
		working.Go(func() {
			for turn := range turns {
				value := fmt.Sprint(os.Getpid(), worker, turn)
				if err := sem.Do(context.Background(), value, visit); err != nil {
					log.Fatal(err)
				}
			}
		})
	}
	working.Wait()

	if err := client.Close(); err != nil {
		log.Fatal(err)
	}
}

// visit locks the slot's file for a moment, and checks the fencing token.
func visit(_ context.Context, slot int, token int64) error {
	file, err := os.OpenFile(fmt.Sprint(os.Args[3], slot), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	defer file.Close()
	if err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		return fmt.Errorf("slot %d has two holders: %w", slot, err)
	}
	time.Sleep(30 * time.Millisecond)

	var previous int64
	if _, err := fmt.Fscan(file, &previous); err != nil && err != io.EOF {
		return err
	}
	if token <= previous {
		return fmt.Errorf("slot %d has token %d after token %d", slot, token, previous)
	}
	_, err = file.WriteAt(fmt.Appendln(nil, token), 0)
	return err
}
