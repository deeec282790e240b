package cli

import "strings"

// typographicDashes are the characters that word processors, wikis and PDFs substitute for - and
// --: U+2010 to U+2015, the minus sign, and the small and fullwidth forms.
const typographicDashes = "\u2010\u2011\u2012\u2013\u2014\u2015\u2212\ufe58\ufe63\uff0d"

// HasTypographicDash reports whether arg starts with a character that only looks like -.
func HasTypographicDash(arg string) bool {
	return strings.TrimLeft(arg, typographicDashes) != arg
}

// WithoutValue returns a -name=value argument without its value, which may be a password.
func WithoutValue(arg string) string {
	name, _, _ := strings.Cut(arg, "=")
	return name
}
