//go:build migration

package main

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/PumpkinSeed/locker"
)

// A task is the work done under a lock. token is higher than in any earlier turn.
type task func(ctx context.Context, token int64) error

// The name that the program is invoked by selects which version of the service it simulates.
func init() {
	etcd, err := clientv3.New(locker.Config(strings.Split(os.Args[1], ","), 10*time.Second))
	if err != nil {
		panic(err)
	}

	acquire = func(client locker.Client, name, value string, _ int) hold {
		old := name + "/old"
		mutex := func(ctx context.Context, work task) error {
			return inSession(ctx, etcd, func(ctx context.Context, session *concurrency.Session) error {
				m := concurrency.NewMutex(session, old)
				if err := m.Lock(ctx); err != nil {
					return err
				}

				// The test identifies a worker's keys by their value.
				if _, err := etcd.Put(ctx, m.Key(), value, clientv3.WithLease(session.Lease())); err != nil {
					return err
				}
				return work(ctx, m.Header().Revision)
			})
		}

		election := func(ctx context.Context, work task) error {
			return inSession(ctx, etcd, func(ctx context.Context, session *concurrency.Session) error {
				e := concurrency.NewElection(session, old)
				if err := e.Campaign(ctx, value); err != nil {
					return err
				}
				return work(ctx, e.Rev())
			})
		}

		return during(func(ctx context.Context, work task) error {
			switch version := filepath.Base(os.Args[0]); version {
			case "Mutex":
				return mutex(ctx, work)
			case "Do+Mutex":
				return client.Do(ctx, name, value, func(ctx context.Context, _ int64) error {
					return mutex(ctx, work)
				})
			case "Do":
				return client.Do(ctx, name, value, work)
			case "Election":
				return election(ctx, work)
			case "Lead+Election":
				return client.Lead(ctx, name, value, func(ctx context.Context, _ int64) error {
					return election(ctx, work)
				})
			case "Lead":
				return client.Lead(ctx, name, value, work)
			default:
				panic(version)
			}
		})
	}
}

// inSession calls work with a concurrency.Session whose TTL is twice the locker client's. work's
// context is canceled if the session is lost.
func inSession(ctx context.Context, etcd *clientv3.Client, work func(context.Context, *concurrency.Session) error) error {
	session, err := concurrency.NewSession(etcd, concurrency.WithTTL(120))
	if err != nil {
		return err
	}
	defer session.Close()

	ctx, cancel := context.WithCancel(ctx)
	go func() {
		<-session.Done()
		cancel()
	}()
	return work(ctx, session)
}

// during adapts a function that runs a task under a lock to a hold. The task blocks until the hold
// is released.
func during(do func(context.Context, task) error) hold {
	begun := make(chan locker.Report)
	release := make(chan struct{})
	ended := make(chan error, 1)
	go func() {
		ended <- do(context.Background(), func(ctx context.Context, token int64) error {
			begun <- locker.Report{Msg: locker.Success, Token: token, Done: ctx.Done()}
			<-release
			return nil
		})
	}()

	select {
	case report := <-begun:
		return hold{report: report, release: func() error {
			close(release)
			return <-ended
		}}
	case err := <-ended:
		return hold{report: locker.Report{Err: err}}
	}
}
