package userfile

import (
	"encoding/binary"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/stretchr/testify/require"
)

func TestRead_Limit(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, make([]byte, 1<<20), 0o600))
	text, mode, err := Read(path, 1)
	require.NoError(t, err)
	require.Len(t, text, 1<<20)
	require.True(t, mode.IsRegular())

	require.NoError(t, os.Truncate(path, 1<<20+1))
	_, _, err = Read(path, 1)
	require.EqualError(t, err, path+" exceeds the size limit of 1 MiB")
}

// readBack writes contents to the file at path, and returns what Read makes of it.
func readBack(t *testing.T, path, contents string) string {
	t.Helper()
	require.NoError(t, os.WriteFile(path, []byte(contents), 0o600))
	text, _, err := Read(path, 1)
	require.NoError(t, err)
	return text
}

// randomText concatenates random pieces. Most texts are short, and some span several of the
// decoder's buffers.
func randomText(random *rand.Rand, pieces ...string) string {
	var text strings.Builder
	for range random.IntN(1 << random.IntN(12)) {
		text.WriteString(pieces[random.IntN(len(pieces))])
	}
	return text.String()
}

// Any text is the same in each encoding that a byte order mark can announce.
func TestRead_Encodings(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	random := rand.New(rand.NewPCG(1, 2))
	for range 200 {
		text := randomText(random, "a", "\r", "\n", "\x00", "é", "鍵", "🔒", "\ufeff")
		marked := "\ufeff" + text
		require.Equal(t, text, readBack(t, path, marked))

		for _, order := range []binary.ByteOrder{binary.LittleEndian, binary.BigEndian} {
			encoded, err := binary.Append(nil, order, utf16.Encode([]rune(marked)))
			require.NoError(t, err)
			require.Equal(t, text, readBack(t, path, string(encoded)), "%v", order)
		}
	}
}

// A zone file, a DER file or a password in Latin-1 is not valid UTF-8, and must not be repaired.
func TestRead_KeepsBytes(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	random := rand.New(rand.NewPCG(1, 2))
	for range 200 {
		data := "0" + randomText(random, "a", "\r", "\n", "\x00", "\xe9", "\xfe", "\xff", "\ufeff")
		require.Equal(t, data, readBack(t, path, data))
		require.Equal(t, data, readBack(t, path, "\ufeff"+data))
	}
}
