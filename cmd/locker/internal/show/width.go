package show

import (
	"unicode"
	"unicode/utf8"

	"golang.org/x/text/width"
)

// Ellipsis marks text that was cut to fit.
const Ellipsis = "…"

// runeWidth returns how many terminal columns r occupies.
func runeWidth(r rune) int {
	switch {
	case r < utf8.RuneSelf:
		return 1
	case unicode.In(r, unicode.Mn, unicode.Me, unicode.Cf): // combining marks and format characters
		return 0
	case 0x1160 <= r && r <= 0x11ff: // Hangul vowels and final consonants join the preceding letter
		return 0
	}

	kind := width.LookupRune(r).Kind()
	if kind == width.EastAsianWide || kind == width.EastAsianFullwidth {
		return 2
	}
	return 1
}

// Width returns how many terminal columns text occupies.
func Width(text string) (n int) {
	for _, r := range text {
		n += runeWidth(r)
	}
	return n
}

// Shorten fits text into a number of columns by replacing its middle with an ellipsis. Names and
// holders tend to differ at the end, so the end gets any odd column.
func Shorten(text string, columns int) string {
	if Width(text) <= columns {
		return text
	}
	if columns < 1 {
		return ""
	}

	room := columns - 1 // the ellipsis takes one column
	head := PrefixWithin(text, room/2)
	tail := suffixWithin(text, room-Width(head))
	return head + Ellipsis + tail
}

// PrefixWithin returns the longest prefix of text that fits into a number of columns.
func PrefixWithin(text string, columns int) string {
	for i, r := range text {
		columns -= runeWidth(r)
		if columns < 0 {
			return text[:i]
		}
	}
	return text
}

// suffixWithin returns the longest suffix of text that fits into a number of columns and doesn't
// begin with a combining mark.
func suffixWithin(text string, columns int) string {
	start := len(text)
	for i := len(text); i > 0; {
		r, size := utf8.DecodeLastRuneInString(text[:i])
		w := runeWidth(r)
		columns -= w
		if columns < 0 {
			break
		}

		i -= size
		if w > 0 { // a combining mark is included only with the character that it modifies
			start = i
		}
	}
	return text[start:]
}
