// Package shelltest helps tests compare quoting with what a real shell does.
package shelltest

import (
	"math/rand/v2"
	"os/exec"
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

// Expand returns the arguments that a shell expands words to.
func Expand(t *testing.T, shell string, words []string) []string {
	t.Helper()
	cmd := exec.Command(shell)
	cmd.Dir = t.TempDir()
	cmd.Env = []string{"LC_ALL=C.UTF-8"}

	// NUL is the only separator that cannot occur in an argument.
	cmd.Stdin = strings.NewReader("printf '%s\\0' " + strings.Join(words, " "))
	out, err := cmd.Output()
	require.NoError(t, err)
	return strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00")
}
