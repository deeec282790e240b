package show

import (
	"strings"
	"testing"
	"unicode"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/shelltest"
)

// A shell expands a quoted name to exactly that name and runs nothing, and the quoted form contains
// no control characters.
func TestWord(t *testing.T) {
	texts := shelltest.RandomTexts(5000)
	texts = append(texts, "$(id)", "import/$(id>&2)", "~", "#1", "=ls", "it's", "\x1b]0;title\x07")

	var words []string
	for _, text := range texts {
		shown := Word(text)
		require.False(t, strings.ContainsFunc(shown, unicode.IsControl), "%q", text)
		words = append(words, shown)
	}
	t.Run("bash", func(t *testing.T) {
		require.Equal(t, texts, shelltest.Expand(t, "bash", words))
	})

	for name, want := range map[string]string{
		"db/nightly.1":     "db/nightly.1",
		"encode/.slots/#1": "encode/.slots/#1",
		"two words":        `"two words"`,
		"$(id)":            "'$(id)'",
		"":                 `""`,
	} {
		require.Equal(t, want, Word(name))
	}
}

// A shell without $'...' gets the wrong name, but still runs nothing.
func TestWord_OldShell(t *testing.T) {
	for _, text := range shelltest.Expand(t, "sh", []string{Word("\x1b'$(echo ran)'`echo ran`\\'$(echo ran)")}) {
		require.Contains(t, text, "$(echo ran)")
	}
}
