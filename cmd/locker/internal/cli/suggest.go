package cli

import "strings"

// Suggest returns the candidates that word abbreviates or misspells by one edit, ignoring case.
func Suggest(word string, candidates []string) (matches []string) {
	word = strings.ToLower(word)
	for _, candidate := range candidates {
		// A single letter doesn't count as an abbreviation.
		abbreviates := len(word) > 1 && strings.HasPrefix(candidate, word)
		if abbreviates || withinOneEdit([]rune(word), []rune(candidate)) {
			matches = append(matches, candidate)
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

	oneCharacter := len(a) <= 1 && len(b) <= 1
	swapped := len(a) == 2 && len(b) == 2 && a[0] == b[1] && a[1] == b[0]
	return oneCharacter || swapped
}
