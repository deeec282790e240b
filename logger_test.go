package locker_test

import (
	"bytes"
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

const secret = "value-of-a-lock"

func TestDebugOption_LogsToStandardOutput(t *testing.T) {
	output := func(option string) string {
		t.Setenv("LOCKER_DEBUG", option)
		path := filepath.Join(t.TempDir(), "stdout")
		file, err := os.Create(path)
		require.NoError(t, err)
		defer file.Close()
		defer func(stdout *os.File) { os.Stdout = stdout }(os.Stdout)
		os.Stdout = file

		c := lockertest.New(t)
		require.NoError(t, mustLock(t, c, "name of the lock", secret).Unlock())
		require.NoError(t, c.Close())
		text, err := os.ReadFile(path)
		require.NoError(t, err)
		return string(text)
	}
	require.Empty(t, output(""))
	require.Empty(t, output("0"))
	on := output("1")
	for _, event := range []string{"lease granted", "acquired", "released", "lease closed"} {
		require.Contains(t, on, "locker: "+event)
	}
	require.Contains(t, on, "name of the lock")
	require.NotContains(t, on, secret)
}

func TestWithLogger_LevelOfEachEvent(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		var log bytes.Buffer
		c := server.NewClient(locker.WithLogger(slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))))
		lost := mustLock(t, c, "name", secret)
		server.Delete("name")
		<-lost.Done
		require.NoError(t, mustLock(t, c, "name", secret).Unlock())
		require.NoError(t, c.Close())
		synctest.Wait()
		for _, record := range []string{`DEBUG msg="locker: lease granted"`, `DEBUG msg="locker: acquired"`, `WARN msg="locker: locks lost"`,
			`DEBUG msg="locker: released"`, `DEBUG msg="locker: lease closed"`} {
			require.Contains(t, log.String(), "level="+record)
		}
		require.NotContains(t, log.String(), secret)
	})
}

// Records name locks as errors and events do, without the prefix, and JSON is as readable as text.
func TestWithLogger_Readable(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		var log bytes.Buffer
		logger := slog.New(slog.NewJSONHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
		c := server.NewClient(locker.WithLogger(logger), locker.WithPrefix("p/"))
		lost := mustLock(t, c, "p/a", secret)
		server.Delete("p/p/a")
		<-lost.Done
		require.NoError(t, mustLock(t, c, "p/b", secret).Unlock())
		mustLock(t, c, "p/c", secret)
		server.Freeze()
		time.Sleep(lockertest.TTL)
		synctest.Wait()
		for _, attributes := range []string{`"acquired","name":"p/a"`, `"locks lost","locks":1,"names":["p/a"]`, `"released","name":"p/b"`} {
			require.Contains(t, strings.ReplaceAll(log.String(), "locker: ", ""), attributes)
		}
		require.Regexp(t, `"lost_in":"\d(\.\d)?s"`, log.String())
		require.NotContains(t, log.String(), "p/p/")
	})
}

// A blockingHandler blocks in each call of Handle until the channel is closed.
type blockingHandler struct {
	slog.Handler
	unblock chan struct{}
}

func (blockingHandler) Enabled(context.Context, slog.Level) bool { return true }

func (h blockingHandler) Handle(context.Context, slog.Record) error { <-h.unblock; return nil }

func TestWithLogger_ABlockingHandlerDelaysNothing(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		h := blockingHandler{slog.DiscardHandler, make(chan struct{})}
		defer close(h.unblock)
		c := server.NewClient(locker.WithLogger(slog.New(h)))
		lost, held := mustLock(t, c, "lost", secret), mustLock(t, c, "held", secret)
		time.Sleep(time.Minute)
		server.Delete("lost")
		<-lost.Done
		require.True(t, held.Held(), "the lease was renewed")
		require.NoError(t, c.Close())
	})
}
