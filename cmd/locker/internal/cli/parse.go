package cli

import (
	"flag"
	"fmt"
	"strings"
)

// Parse is like [flag.FlagSet.Parse], but also accepts flags after names, and returns the names.
// Everything after -- is a name. So is an undefined flag after the first name, including -h, since
// `locker check a -b` checks a job called -b.
func Parse(flags *flag.FlagSet, args []string) (names []string, err error) {
	var options []string
	for i := 0; i < len(args); i++ {
		arg := args[i]
		if arg == "--" {
			names = append(names, args[i+1:]...)
			break
		}
		word := WithoutValue(arg)
		f := flags.Lookup(strings.TrimLeft(word, "-"+typographicDashes))
		switch {
		case f != nil && HasTypographicDash(arg):
			return nil, fmt.Errorf("%s starts with a typographic dash; write -%s, or put -- before it if it is a name", word, f.Name)
		case f != nil && (word == "-"+f.Name || word == "--"+f.Name):
			options = append(options, arg)
			if word == arg && !isBool(f.Value) && i+1 < len(args) {
				i++
				options = append(options, args[i])
			}
		case len(names) == 0 && len(arg) > 1 && arg[0] == '-':
			return nil, flags.Parse(append(options, arg)) // reports -h or the undefined flag
		default:
			names = append(names, arg)
		}
	}
	return names, flags.Parse(options)
}

func isBool(value flag.Value) bool {
	b, ok := value.(interface{ IsBoolFlag() bool })
	return ok && b.IsBoolFlag()
}
