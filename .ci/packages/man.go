// Command man generates the man page for the locker CLI from the output of `locker help`.
//
//	go run .ci/packages/man.go PROGRAM VERSION DATE
package main

import (
	"cmp"
	"fmt"
	"log"
	"os"
	"os/exec"
	"regexp"
	"strings"
)

var (
	section = regexp.MustCompile(`(?m)^([A-Z ]+)\n((?:  .*\n|\n)+)`)
	indent  = regexp.MustCompile(`(?m)^ +`)
	row     = regexp.MustCompile(`(?m)^ {2,4}(\S.*?)(?:  +|\n {6})(\S.*)$`) // term and description
	name    = regexp.MustCompile(`(?m)^\\fBlocker (\w+)`)

	// Without these escapes, man substitutes typographic characters, which breaks commands that
	// readers copy.
	escapes = strings.NewReplacer(
		`\`, `\e`,
		`-`, `\-`,
		`'`, `\(aq`,
		`"`, `\(dq`,
		"`", `\(ga`,
		`^`, `\(ha`,
		`~`, `\(ti`,
		"  .", `  \&.`,
		"\n\n", "\n.PP\n",
	)
)

// footer holds the sections that don't come from the help.
const footer = `.SH FILES
.TP
\fB/etc/locker.conf\fP
System\-wide connection settings. See ENVIRONMENT.
.SH SEE ALSO
The full manual is in /usr/share/doc/locker and at https://github.com/PumpkinSeed/locker/tree/HEAD/docs.
See command.md for the CLI, operations.md for etcd setup, and troubleshooting.md for errors.
`

func main() {
	program := os.Args[1]
	version := os.Args[2]
	date := os.Args[3]

	page := help(program)
	fmt.Printf(".TH LOCKER 1 %s \"locker %s\"\n.nh\n.ad l\n", date, escapes.Replace(version))
	fmt.Printf(".SH NAME\n%s", page["NAME"])
	fmt.Printf(".SH SYNOPSIS\n%s", page["SYNOPSIS"])

	fmt.Print(".SH COMMANDS\n")
	for _, match := range name.FindAllStringSubmatch(page["SYNOPSIS"], -1) {
		if match[1] == "help" {
			continue
		}
		command := help(program, match[1])
		fmt.Printf(".SS %s%s", command["NAME"], command["SYNOPSIS"])
		fmt.Printf(".PP\n%s%s", command["DESCRIPTION"], command["OPTIONS"])

		// Identical for every subcommand that has it.
		page["CONNECTION"] = cmp.Or(page["CONNECTION"], command["CONNECTION"])
	}

	for _, title := range []string{"CONNECTION", "ENVIRONMENT", "EXIT STATUS", "EXAMPLES"} {
		fmt.Printf(".SH %s\n%s", title, page[title])
	}
	fmt.Print(footer)
}

// help returns the sections of a help text, formatted as roff and keyed by title.
func help(program string, command ...string) map[string]string {
	args := append([]string{"help"}, command...)
	printed := output(program, args...)

	sections := map[string]string{}
	for _, match := range section.FindAllStringSubmatch(printed, -1) {
		title := match[1]
		text := escapes.Replace(strings.TrimRight(match[2], "\n"))
		if title == "EXAMPLES" {
			text = ".EX\n" + text + "\n.EE"
		} else {
			text = row.ReplaceAllString(text, ".TP\n\\fB$1\\fP\n$2")
		}
		sections[title] = indent.ReplaceAllString(text, "") + "\n"
	}
	return sections
}

// output runs a program that must succeed, and returns its standard output.
func output(program string, args ...string) string {
	out, err := exec.Command(program, args...).Output()
	if err != nil {
		log.Fatalf("%s %s: %v", program, args, err)
	}
	return string(out)
}
