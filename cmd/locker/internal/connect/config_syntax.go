package connect

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

// An assignment is a NAME=VALUE line of the configuration file.
type assignment struct {
	line        int
	name, value string
}

// maxComments is how many possible starts of a comment are tried in one line, so that parsing takes
// linear time.
const maxComments = 100

var (
	// A line ends with LF, CRLF or CR, but a CR in a quoted value is part of the value.
	configLine = regexp.MustCompile(`(?:[^\r\n=#]*=[ \t]*(?:'[^'\n]*'|"(?:[^"\\\n]|\\.)*"))?[^\r\n]*(?:\r\n?|\n|$)`)

	assignmentLine = regexp.MustCompile(`^(?:export[ \t]+)?([A-Za-z_]\w*)[ \t]*=(.*)$`)
	exportLine     = regexp.MustCompile(`^export(?:[ \t]+[A-Za-z_]\w*)+(?:[ \t]+#.*)?$`)
	commentStart   = regexp.MustCompile(`[ \t]+#`)
)

// parseConfig parses NAME=VALUE lines. It tolerates what editors and shell profiles add: a byte
// order mark, CR or CRLF, export, spaces around = and trailing comments. Values that a shell would
// expand are rejected. Errors never quote a value or a malformed line, which may hold a password.
func parseConfig(text string) (assignments []assignment, err error) {
	for i, line := range configLine.FindAllString(text, -1) {
		number := i + 1

		// Any line may start with a byte order mark, because files get concatenated.
		line = strings.TrimSpace(strings.TrimPrefix(line, "\ufeff"))
		// Like a comment, "export NAME" without a value sets nothing.
		if line == "" || line[0] == '#' || exportLine.MatchString(line) {
			continue
		}

		match := assignmentLine.FindStringSubmatch(line)
		// A line that ends in == may be a base64 password, which must not be printed as a name.
		// match[2] is the text after the first =.
		if match == nil || match[2] == "=" {
			return nil, fmt.Errorf("line %d is not of the form NAME=VALUE", number)
		}

		name := match[1]
		value, ok := parseValue(match[2])
		if !ok {
			return nil, fmt.Errorf("line %d: write the value of %s in single quotes; "+
				"if it contains a single quote, use double quotes and put \\ before each of \"\\$`",
				number, name)
		}
		assignments = append(assignments, assignment{line: number, name: name, value: value})
	}
	return assignments, nil
}

// parseValue parses the text after the equals sign. As in a shell, # starts a comment only after a
// space and outside quotes.
func parseValue(text string) (value string, ok bool) {
	if value, ok := unquote(strings.TrimLeft(text, " \t")); ok {
		return value, true
	}

	// The text may end in a comment, which starts at the first # that follows a complete value.
	// Limiting the number of attempts keeps the parsing time linear.
	for _, bounds := range commentStart.FindAllStringIndex(text, maxComments) {
		before := strings.TrimLeft(text[:bounds[0]], " \t")
		comment := text[bounds[1]:]
		if before == "" && comment != "" && comment[0] != ' ' {
			break // in "NAME = #abc", #abc may be the value
		}
		if value, ok := unquote(before); ok {
			return value, true
		}
	}
	return "", false
}

// unquote removes the shell quoting from a value. ok is false if the value is malformed, or if a
// shell would expand it.
func unquote(value string) (text string, ok bool) {
	if value == "" || show.IsWord(value) {
		return value, true // needs no quotes
	}

	quote := value[0]
	last := len(value) - 1
	if last == 0 || value[last] != quote {
		return "", false // not enclosed in matching quotes
	}

	inner := value[1:last]
	switch quote {
	case '\'':
		return inner, !strings.Contains(inner, "'") // single quotes have no escapes
	case '"':
		return unescape(inner)
	}
	return "", false
}

// unescape removes the backslash escapes from the text between double quotes. ok is false if a
// shell would expand the text, or would end the quotes elsewhere.
func unescape(quoted string) (text string, ok bool) {
	isSpecial := func(c byte) bool { return strings.IndexByte("\"\\$`", c) >= 0 }

	var b strings.Builder
	for i := 0; i < len(quoted); i++ {
		switch {
		case quoted[i] == '\\':
			if i+1 == len(quoted) {
				return "", false // it would escape the closing quote
			}
			if isSpecial(quoted[i+1]) { // a backslash before any other character is literal
				i++
			}
		case isSpecial(quoted[i]):
			return "", false
		}
		b.WriteByte(quoted[i])
	}
	return b.String(), true
}
