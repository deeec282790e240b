package cli

import "strings"

// Suggest returns the candidates that word abbreviates or misspells by one edit, ignoring case.
func Suggest(word string, candidates []string) (matches []string) {
	word = strings.ToLower(word)
	for _, c := range candidates {
		if len(word) > 1 && strings.HasPrefix(c, word) || withinOneEdit([]rune(word), []rune(c)) {
			matches = append(matches, c)
		}
	}
	return matches
}

// withinOneEdit reports whether a and b differ by at most one insertion, deletion, substitution or
// swap of adjacent characters.
func withinOneEdit(a, b []rune) bool {
	// Without the common prefix and suffix, only the edit remains.
	for len(a) > 0 && len(b) > 0 && a[0] == b[0] {
		a, b = a[1:], b[1:]
	}
	for len(a) > 0 && len(b) > 0 && a[len(a)-1] == b[len(b)-1] {
		a, b = a[:len(a)-1], b[:len(b)-1]
	}
	return len(a) <= 1 && len(b) <= 1 || len(a) == 2 && len(b) == 2 && a[0] == b[1] && a[1] == b[0]
}
