// Package show formats names, values and durations for display. It quotes user-supplied text so
// that the text can neither control a terminal nor run commands when pasted into a shell.
package show

import (
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"
)

// Text formats a name or value for a terminal, quoting it if it contains double quotes, backslashes
// or unprintable characters.
func Text(text string) string {
	quoted := strconv.Quote(text)
	betweenQuotes := quoted[1 : len(quoted)-1]
	if betweenQuotes == text {
		return text // nothing had to be escaped
	}
	return quoted
}

// Word quotes a name as a single shell word, so that a command that contains it is safe to paste.
func Word(name string) string {
	switch {
	case IsWord(name):
		return name
	case !isPrintable(name):
		return "$'" + escaped(name) + "'"
	case strings.ContainsAny(name, "\"\\$`!"): // these are special inside double quotes
		return "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
	}
	return `"` + name + `"`
}

// IsWord reports whether text is a single shell word that needs no quoting.
func IsWord(text string) bool {
	const shellSyntax = " \t\"'`\\$&|;<>()[]{}*?!~^"
	if text == "" || !isPrintable(text) || strings.ContainsAny(text, shellSyntax) {
		return false
	}

	// At the start of a word, # begins a comment, and zsh expands = to the path of a command.
	return text[0] != '#' && text[0] != '='
}

func isPrintable(text string) bool {
	unprintable := func(r rune) bool { return !strconv.IsPrint(r) }
	return utf8.ValidString(text) && !strings.ContainsFunc(text, unprintable)
}

// escaped escapes text for use inside $'...'. It uses only octal escapes, which can't close the
// quotes even in a shell that doesn't support that syntax.
func escaped(text string) string {
	var b strings.Builder
	for len(text) > 0 {
		r, size := utf8.DecodeRuneInString(text)
		part := text[:size] // one character, or one byte of invalid UTF-8
		if isPrintable(part) && r != '\'' && r != '\\' {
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
