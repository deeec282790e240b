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
	var flagArgs []string // the flags and their values, for package flag to parse
	for i := 0; i < len(args); i++ {
		arg := args[i]
		if arg == "--" {
			names = append(names, args[i+1:]...)
			break
		}

		// The lookup ignores the number and kind of dashes, so a match may still be a name.
		word := WithoutValue(arg)
		f := flags.Lookup(strings.TrimLeft(word, "-"+typographicDashes))
		isFlag := f != nil && (word == "-"+f.Name || word == "--"+f.Name)
		looksLikeFlag := len(arg) > 1 && arg[0] == '-'

		switch {
		case f != nil && HasTypographicDash(arg):
			return nil, fmt.Errorf("%s starts with a typographic dash; "+
				"write -%s, or put -- before it if it is a name", word, f.Name)

		case isFlag:
			flagArgs = append(flagArgs, arg)
			hasValue := word != arg // as in -name=value
			needsValue := !hasValue && !isBool(f.Value)
			if needsValue && i+1 < len(args) { // package flag reports a missing value
				i++
				flagArgs = append(flagArgs, args[i])
			}

		case looksLikeFlag && len(names) == 0:
			return nil, flags.Parse(append(flagArgs, arg)) // reports -h or the undefined flag

		default:
			names = append(names, arg)
		}
	}
	return names, flags.Parse(flagArgs)
}

func isBool(value flag.Value) bool {
	b, ok := value.(interface{ IsBoolFlag() bool })
	return ok && b.IsBoolFlag()
}
