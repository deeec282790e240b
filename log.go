package locker

import (
	"context"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// newLogger returns a client's internal logger, which forwards records to the given one. If that is
// nil, all records go to standard output when LOCKER_DEBUG=1, and otherwise warnings go to
// [slog.Default]. Records must never contain lock values or credentials. prefix is stripped from
// the keys that internal packages log, and ctx is the etcd client's context, through which package
// lockertest waits for pending records.
func newLogger(ctx context.Context, log *slog.Logger, prefix string) *slog.Logger {
	switch {
	case log != nil:
		// The user's handler may block, so it gets the records on a separate goroutine.
		handler := log.Handler()
		records := syncutil.NewFeed(ctx, func(r slog.Record, _ int) {
			handler.Handle(context.Background(), r)
		})
		return slog.New(&logHandler{Handler: handler, prefix: prefix, forward: records.Add})

	case debugEnabled():
		handler := slog.NewTextHandler(os.Stdout, &slog.HandlerOptions{Level: slog.LevelDebug})
		write := func(r slog.Record) { handler.Handle(context.Background(), r) }
		return slog.New(&logHandler{Handler: handler, prefix: prefix, forward: write})

	default:
		return newLogger(ctx, slog.New(defaultWarnings{Handler: slog.DiscardHandler}), prefix)
	}
}

// defaultWarnings passes warnings to [slog.Default], which the program may replace at any time. The
// embedded Handler supplies the methods that the client never calls.
type defaultWarnings struct{ slog.Handler }

func (defaultWarnings) Enabled(ctx context.Context, level slog.Level) bool {
	return level >= slog.LevelWarn && slog.Default().Enabled(ctx, level)
}

func (defaultWarnings) Handle(ctx context.Context, r slog.Record) error {
	return slog.Default().Handler().Handle(ctx, r)
}

// A logHandler rewrites records for the user and forwards them. The user's handler receives them in
// order on a separate goroutine, so that it can block or call the client without delaying
// keepalives or loss notifications.
type logHandler struct {
	slog.Handler
	prefix  string
	forward func(slog.Record)
}

func (h *logHandler) Handle(_ context.Context, r slog.Record) error {
	readable := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	r.Attrs(func(a slog.Attr) bool {
		readable.AddAttrs(h.readable(a))
		return true
	})
	h.forward(readable)
	return nil
}

// readable replaces etcd keys with lock names, to match errors and events. It also formats
// durations as strings, which JSON handlers would otherwise write as nanoseconds.
func (h *logHandler) readable(a slog.Attr) slog.Attr {
	switch v := a.Value.Any().(type) {
	case time.Duration:
		return slog.String(a.Key, v.String())
	case string:
		if a.Key == "key" {
			return slog.String("name", strings.TrimPrefix(v, h.prefix))
		}
	case []string:
		if a.Key == "keys" {
			names := make([]string, len(v))
			for i, key := range v {
				names[i] = strings.TrimPrefix(key, h.prefix)
			}
			return slog.Any("names", names)
		}
	}
	return a
}
