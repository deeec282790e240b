// Package shelltest helps tests compare quoting with what a real shell does.
package shelltest

import (
	"math/rand/v2"
	"os/exec"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// RandomTexts returns n random strings, rich in characters that are special to a shell or a
// terminal.
func RandomTexts(n int) (texts []string) {
	const maxPieces = 6 // per string; the exact value isn't critical

	random := rand.New(rand.NewPCG(1, 1)) // a fixed seed makes failures reproducible
	alphabet := []string{
		"a", "B", "7", " ", "\t", "\n", "'", `"`, `\`, "$", "`", "!", "(", ")",
		";", "&", "|", "<", ">", "*", "?", "[", "{", "}", "~", "#", "=", "^", "-", "/",
		"$(echo ran)", "${a}", "\x1b[2J", "\r", "\x7f", "\u009b", "\u202e", "\xff", "é", "漢",
	}

	for range n {
		var text strings.Builder
		for range 1 + random.IntN(maxPieces) {
			text.WriteString(alphabet[random.IntN(len(alphabet))])
		}
		texts = append(texts, text.String())
	}
	return texts
}

// Expand returns the arguments that a shell expands words to. On Windows, which comes without a
// POSIX shell, it skips the test unless that shell is installed.
func Expand(t *testing.T, shell string, words []string) []string {
	t.Helper()
	if runtime.GOOS == "windows" {
		// Finding the program isn't enough: WSL's bash.exe fails if it has no Linux distribution.
		err := command(t, shell, "exit 0").Run()
		if err != nil {
			t.Skipf("this system has no working %s: %v", shell, err)
		}
	}

	// NUL is the only separator that cannot occur in an argument.
	script := "printf '%s\\0' " + strings.Join(words, " ")
	out, err := command(t, shell, script).Output()
	require.NoError(t, err)
	return strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00")
}

// command returns a command that runs a script in an empty directory.
func command(t *testing.T, shell, script string) *exec.Cmd {
	cmd := exec.Command(shell)
	cmd.Dir = t.TempDir()
	cmd.Env = []string{"LC_ALL=C.UTF-8"}
	cmd.Stdin = strings.NewReader(script)
	return cmd
}
