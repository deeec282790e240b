package cli

import (
	"flag"
	"fmt"
	"strconv"
)

// A MissingUnit records that a [Duration] flag was set to a bare number, which means seconds, where
// hours were probably intended. Hours is zero otherwise.
type MissingUnit struct {
	name  string
	Hours int
}

// maxHours is the longest plausible number of hours: a month.
const maxHours = 31 * 24

// Watch makes u track the last value of f, which may be nil. Multiples of 30, such as 60 and 300,
// are assumed to be seconds.
func (u *MissingUnit) Watch(f *flag.Flag) {
	if f == nil {
		return
	}
	OnSet(f, func(text string) {
		*u = MissingUnit{}
		if n, err := strconv.Atoi(text); err == nil && n > 0 && n <= maxHours && n%30 != 0 {
			*u = MissingUnit{f.Name, n}
		}
	})
}

// IsSuspect reports whether the number deserves a warning on standard error. Cron mails any output,
// so numbers above 24, which are more likely to be seconds, count only if verbose is set.
func (u MissingUnit) IsSuspect(verbose bool) bool { return u.Hours > 0 && (u.Hours <= 24 || verbose) }

// Warning explains how the number was interpreted.
func (u MissingUnit) Warning() string {
	return fmt.Sprintf("-%s %d is in seconds; write %[2]dh for hours, or %[2]ds to silence this warning", u.name, u.Hours)
}
