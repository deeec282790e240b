package connect

import (
	"context"
	"log/slog"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

// A memberLog is a log handler that prints the client's records about single etcd members, and
// drops all others. The client calls it in the background, so a blocked write delays nothing.
type memberLog struct{}

func (memberLog) Enabled(_ context.Context, level slog.Level) bool { return level == slog.LevelInfo }

// Handle prints a record's message and attribute values, if the record is about an etcd member.
func (memberLog) Handle(_ context.Context, r slog.Record) error {
	parts := []string{strings.TrimPrefix(r.Message, "locker: ")}
	aboutMember := false
	for attr := range r.Attrs {
		if attr.Key == "member" {
			aboutMember = true
		}
		parts = append(parts, show.Text(attr.Value.String()))
	}

	if aboutMember {
		show.Notice("%s", strings.Join(parts, ": "))
	}
	return nil
}

func (l memberLog) WithAttrs([]slog.Attr) slog.Handler { return l }
func (l memberLog) WithGroup(string) slog.Handler      { return l }
