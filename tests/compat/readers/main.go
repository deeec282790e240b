// Command readers acquires a read-write lock for reading and writing from several goroutines. Tests
// build it with several versions of locker.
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

func main() {
	client, err := locker.New(strings.Split(os.Args[1], ","), 10, 15, context.Background())
	if err != nil {
		log.Fatal(err)
	}
	var working sync.WaitGroup
	for worker := range 4 {
		working.Go(func() {
			for turn := range 40 {
				lock, how := client.ReadLock(os.Args[2]), syscall.LOCK_SH
				if (worker+turn)%4 == 0 {
					lock, how = client.WriteLock(os.Args[2]), syscall.LOCK_EX
				}
				err := lock.Do(context.Background(), fmt.Sprint(os.Getpid()), func(context.Context, int64) error {
					file, err := os.Open(os.Args[3])
					if err != nil {
						return err
					}
					defer file.Close()
					err = syscall.Flock(int(file.Fd()), how|syscall.LOCK_NB)
					time.Sleep(time.Millisecond)
					return err
				})
				if err != nil {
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
