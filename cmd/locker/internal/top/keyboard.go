package top

import (
	"strings"
	"time"
)

// An action is what a key press asks for.
type action int

const (
	none action = iota
	quit
	lineUp
	lineDown
	pageUp
	pageDown
	toStart
	toEnd
)

// bindings includes both forms of the cursor keys: ESC [ in normal mode, and ESC O in application
// cursor mode.
var bindings = map[string]action{
	"q": quit, "Q": quit,
	"k": lineUp, "\x1b[A": lineUp, "\x1bOA": lineUp,
	"j": lineDown, "\x1b[B": lineDown, "\x1bOB": lineDown,
	"b": pageUp, "\x1b[5~": pageUp,
	" ": pageDown, "\x1b[6~": pageDown,
	"g": toStart, "\x1b[H": toStart, "\x1bOH": toStart, "\x1b[1~": toStart, "\x1b[7~": toStart,
	"G": toEnd, "\x1b[F": toEnd, "\x1bOF": toEnd, "\x1b[4~": toEnd, "\x1b[8~": toEnd,
}

const (
	esc = 0x1b
	bel = 0x07

	// escapeTimeout is how long an incomplete sequence waits for its next byte. It is long enough
	// for a slow SSH connection, and keeps a lone Esc from swallowing a later q.
	escapeTimeout = time.Second

	// maxSequence is how many bytes of a sequence are kept. Every binding is shorter.
	maxSequence = 8
)

// A keyboard decodes terminal input. It consumes escape sequences whole, even if they are unknown
// or split across reads, so that the Q of F2 (ESC O Q) doesn't quit.
type keyboard struct {
	pending []byte    // the start of an incomplete sequence
	last    time.Time // when input last arrived
}

// decode returns the actions for the keys that input completes.
func (k *keyboard) decode(input string, now time.Time) (actions []action) {
	if now.Sub(k.last) > escapeTimeout { // a lone Esc must not swallow a later key
		k.pending = nil
	}
	k.last = now

	for _, b := range []byte(input) {
		if b == esc { // starts over, which also consumes the ESC \ that terminates a control string
			k.pending = nil
		}

		complete := completes(k.pending, b)
		if len(k.pending) < maxSequence { // every binding is shorter, so the rest can be dropped
			k.pending = append(k.pending, b)
		}

		if complete {
			if a := bindings[string(k.pending)]; a != none {
				actions = append(actions, a)
			}
			k.pending = nil
		}
	}
	return actions
}

// completes reports whether b is the last byte of the key that begins with pending. The grammar is
// that of ECMA-48.
func completes(pending []byte, b byte) bool {
	// After ESC, these bytes introduce a longer sequence.
	const (
		controlStrings = "P]X^_"                // DCS, OSC, SOS, PM and APC
		introducers    = "[ON" + controlStrings // CSI, SS3 and SS2 as well
	)
	isIntermediate := ' ' <= b && b <= '/'
	isParameter := '0' <= b && b <= '?'

	switch {
	case len(pending) == 0:
		return b != esc
	case len(pending) == 1: // Alt and a key, unless b introduces a longer sequence
		return !isIntermediate && strings.IndexByte(introducers, b) < 0
	case strings.IndexByte(controlStrings, pending[1]) >= 0:
		return b == bel // decode handles the other terminator, ESC \
	case string(pending) == "\x1b[" && b == '[': // F1 to F5 on the Linux console
		return false
	case pending[1] == '[' || pending[1] == 'O': // cursor and function keys
		return !isParameter && !isIntermediate
	}
	return !isIntermediate
}
