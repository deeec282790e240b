//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"strings"
	"syscall"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

// Executable returns the path of a command's executable. If it can tell in advance that the command
// won't start, it returns an error that explains why.
func Executable(command string) (path string, err error) {
	path, err = lookPath(command)
	if err != nil {
		if strings.ContainsAny(command, " |&;<>$*") {
			err = fmt.Errorf("%w; to run a shell command line, use sh -c", err)
		}
		return "", err
	}

	interpreter := interpreterOf(firstLine(path))
	if interpreter == "" {
		return path, nil
	}
	if _, err := lookPath(interpreter); err != nil {
		if strings.HasSuffix(interpreter, "\r") {
			// ErrNotExist makes NotRun choose the exit status for a missing command.
			err = fmt.Errorf("script has Windows (CRLF) line endings: %w", fs.ErrNotExist)
		}
		return "", fmt.Errorf("%s: bad interpreter: %s: %w", path, show.Text(interpreter), err)
	}
	return path, nil
}

// interpreterOf returns the program that a #! line names, or "" for any other line.
func interpreterOf(line []byte) string {
	rest, isScript := bytes.CutPrefix(line, []byte("#!"))
	if !isScript {
		return ""
	}

	// Like the kernel, and unlike strings.Fields, treat a carriage return as part of the name.
	fields := strings.FieldsFunc(string(rest), func(r rune) bool { return r == ' ' || r == '\t' })
	if len(fields) == 0 {
		return ""
	}
	return fields[0]
}

// lookPath finds a command the way execvp does, and therefore flock, env and nohup. Unlike
// [exec.LookPath], it accepts a match in the working directory if PATH includes it, and searches
// /bin and /usr/bin if PATH is unset.
func lookPath(command string) (path string, err error) {
	if _, ok := os.LookupEnv("PATH"); !ok {
		os.Setenv("PATH", "/bin:/usr/bin")
		defer os.Unsetenv("PATH")
	}

	path, err = exec.LookPath(command)
	if errors.Is(err, exec.ErrDot) {
		err = nil
	}
	return path, err
}

// isText reports whether a file may be a script. Like a shell, it checks that the first line has no
// NUL byte.
func isText(path string) bool { return !bytes.Contains(firstLine(path), []byte{0}) }

// firstLine returns the first line of a file, up to 256 bytes, which is Linux's limit for a #!
// line. It returns nil if the file is not readable.
func firstLine(path string) []byte {
	file, err := os.Open(path)
	if err != nil {
		return nil
	}
	defer file.Close()

	head, _ := io.ReadAll(io.LimitReader(file, 256))
	line, _, _ := bytes.Cut(head, []byte("\n"))
	return line
}

// execute starts a command by calling start. It runs a script without a #! line in /bin/sh, as
// execvp does, and therefore flock, env and nohup.
func execute(argv []string, start func(path string, argv []string) error) error {
	path, err := Executable(argv[0])
	if err != nil {
		return NotRun(err)
	}

	err = start(path, argv)
	if errors.Is(err, syscall.ENOEXEC) && isText(path) {
		err = start("/bin/sh", append([]string{"/bin/sh", path}, argv[1:]...))
	}
	if err != nil {
		return NotRun(&os.PathError{Op: "run", Path: path, Err: err})
	}
	return nil
}

// NotRun returns the failure for a command that cannot be started, with the exit status that a
// shell would use.
func NotRun(err error) error {
	if errors.Is(err, exec.ErrNotFound) || errors.Is(err, fs.ErrNotExist) {
		return exit.Failure{Status: exit.NoCommand, Text: err.Error()}
	}
	return exit.Failure{Status: exit.NotRun, Text: err.Error()}
}
