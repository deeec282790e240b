package trust

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/member"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const ttl = 10 * time.Second

// A testChecker is a Checker whose identity checks get no response. It collects the errors passed
// to OnDataLost.
type testChecker struct {
	*Checker
	lost    []error
	commits atomic.Int64 // calls to Config.Commit, which hang
}

type unreachable struct{}

func (unreachable) Watch(context.Context, ...grpc.CallOption) (pb.Watch_WatchClient, error) {
	return nil, errors.New("connection refused")
}

func newChecker(t *testing.T) *testChecker {
	tasks := new(syncutil.Group)
	t.Cleanup(tasks.Wait)

	members := member.NewSet(member.Config{
		Life:      t.Context(),
		Tasks:     tasks,
		Endpoints: func() []string { return []string{"a"} },
		Dial: func(string, bool) (member.Connection, error) {
			return member.Connection{Watch: unreachable{}}, nil
		},
	})
	require.NoError(t, members.Start())

	c := &testChecker{}
	c.Checker = NewChecker(Config{
		Life:       t.Context(),
		Tasks:      tasks,
		Members:    members,
		TTL:        ttl,
		OnDataLost: func(err error) { c.lost = append(c.lost, err) },
		Commit: func(ctx context.Context) {
			c.commits.Add(1)
			<-ctx.Done()
		},
	})
	return c
}
