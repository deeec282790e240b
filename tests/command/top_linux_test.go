package command

import (
	"fmt"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
	"golang.org/x/term"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// `locker top` shows a lock once a client acquires it, ignores F2, and restores the terminal
// however it exits.
func TestTop(t *testing.T) {
	t.Parallel()
	for what, test := range map[string]struct {
		typed  string
		signal unix.Signal
		status int
	}{
		"q":       {typed: "q"},
		"Ctrl-C":  {typed: ctrlC},
		"SIGTERM": {signal: unix.SIGTERM, status: exitSignal(unix.SIGTERM)},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			name := etcdtest.NewName()
			master, slave := newTerminal(t)
			held, err := os.OpenFile(slave.Name(), os.O_RDWR|unix.O_NOCTTY, 0) // keeps the terminal open
			require.NoError(t, err)
			defer held.Close()
			settings := func() string {
				// Importing x/term here also lets staticcheck load the CLI from this module.
				settings, err := term.GetState(int(held.Fd()))
				require.NoError(t, err)
				return fmt.Sprintf("%+v", *settings)
			}

			before := settings()
			p := launchOn(t, master, slave, program, "top", name+"*")
			p.awaitOutput(t, "0 held")
			require.NotEqual(t, before, settings())

			_, err = master.WriteString("\x1bOQ") // F2
			require.NoError(t, err)
			hold(t, "-value", "a\x1b[31mlien", name)
			p.awaitOutput(t, `"a\x1b[31mlien"`)
			start(t, machines, "run", "-value", "next", name, "--", "true")
			p.awaitOutput(t, "next ")
			p.awaitOutput(t, "s ago")

			if test.signal != 0 {
				p.signal(t, test.signal)
			}
			_, err = master.WriteString(test.typed)
			require.NoError(t, err)

			require.Equal(t, test.status, p.status(t))
			p.awaitOutput(t, "\x1b[?1049l") // leaves the alternate screen
			require.Equal(t, before, settings())
		})
	}

	p := start(t, machines, "top")
	require.Equal(t, exitUsage, p.status(t))
	require.Contains(t, p.all(t), "requires a terminal")
}
