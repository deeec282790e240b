// Command readers acquires a read-write lock for reading and writing from several goroutines. Tests
// build it with two versions of locker.
//
//	readers ENDPOINTS NAME FILE
//
// Each holder also locks FILE with flock(2), so the program fails if a writer overlaps with another
// holder.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/PumpkinSeed/locker"
)

const (
	workers    = 4
	turns      = 40 // per worker
	writeEvery = 4  // the other turns are reads
)

func main() {
	endpoints := strings.Split(os.Args[1], ",")
	name := os.Args[2]
	path := os.Args[3]

	const timeout, ttl = 10, 15 // seconds
	client, err := locker.New(endpoints, timeout, ttl, context.Background())
	if err != nil {
		log.Fatal(err)
	}

	var working sync.WaitGroup
	for worker := range workers {
		working.Go(func() {
			for turn := range turns {
				writes := (worker+turn)%writeEvery == 0
				if err := takeTurn(client, name, path, writes); err != nil {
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

// takeTurn holds the lock for a moment, and meanwhile locks the file at path in the same mode.
func takeTurn(client locker.Client, name, path string, writes bool) error {
	lock := client.ReadLock(name)
	mode := syscall.LOCK_SH
	if writes {
		lock = client.WriteLock(name)
		mode = syscall.LOCK_EX
	}

	return lock.Do(context.Background(), fmt.Sprint(os.Getpid()), func(context.Context, int64) error {
		file, err := os.Open(path)
		if err != nil {
			return err
		}
		defer file.Close()

		err = syscall.Flock(int(file.Fd()), mode|syscall.LOCK_NB)
		time.Sleep(time.Millisecond)
		return err
	})
}
