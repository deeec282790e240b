// Package show formats names, values and durations for people. Text that comes from users can
// neither control a terminal nor run when it is pasted into a shell.
package show

import (
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"
)

// Text returns a name or value for a terminal. It is quoted if it has quotes or control
// characters.
func Text(text string) string {
	if quoted := strconv.Quote(text); quoted[1:len(quoted)-1] != text {
		return quoted
	}
	return text
}

// Word returns a name as one word of a shell, so that a command with it may be pasted.
func Word(name string) string {
	switch {
	case IsWord(name):
		return name
	case !isPrintable(name):
		return "$'" + escaped(name) + "'"
	case strings.ContainsAny(name, "\"\\$`!"): // which mean something between double quotes
		return "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
	}
	return `"` + name + `"`
}

// IsWord reports whether a text is a word of a shell without quotes.
func IsWord(text string) bool {
	return text != "" && isPrintable(text) && !strings.ContainsAny(text, " \t\"'`\\$&|;<>()[]{}*?!~^") && text[0] != '#' && text[0] != '='
}

func isPrintable(text string) bool {
	return utf8.ValidString(text) && !strings.ContainsFunc(text, func(r rune) bool { return !strconv.IsPrint(r) })
}

// escaped returns a text with escapes that end no quotes, even in a shell that does not know them.
func escaped(text string) string {
	var b strings.Builder
	for len(text) > 0 {
		r, size := utf8.DecodeRuneInString(text)
		if part := text[:size]; isPrintable(part) && r != '\'' && r != '\\' {
			b.WriteString(part)
		} else {
			for _, c := range []byte(part) {
				fmt.Fprintf(&b, `\%03o`, c)
			}
		}
		text = text[size:]
	}
	return b.String()
}
