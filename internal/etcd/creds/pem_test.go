package creds

import (
	"crypto/tls"
	"encoding/binary"
	"encoding/pem"
	"os"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest/certs"
)

// issue returns a CA certificate, a client certificate and its key.
func issue(t *testing.T) (f tlsFiles) {
	paths := certs.NewAuthority(t).IssueFiles(t, t.TempDir(), "client")
	for i, path := range []string{paths.CA, paths.Cert, paths.Key} {
		text, err := os.ReadFile(path)
		require.NoError(t, err)
		f.pem[i] = pemFile{path: path, text: string(text)}
	}
	f.base = new(tls.Config)
	return f
}

// Each file either means the same as the original, or is rejected with the cause.
func TestParse_Encodings(t *testing.T) {
	original := issue(t)
	want, err := original.parse()
	require.NoError(t, err)

	lineEnd := func(end string) func(string) string {
		return func(text string) string { return strings.ReplaceAll(text, "\n", end) }
	}
	withBOM := func(text string) string { return "\ufeff" + text }
	asUTF16 := func(text string) string {
		units := utf16.Encode([]rune(withBOM(text)))
		encoded, _ := binary.Append(nil, binary.LittleEndian, units)
		return string(encoded)
	}
	asDER := func(text string) string {
		block, _ := pem.Decode([]byte(text))
		return string(block.Bytes)
	}
	firstHalf := func(text string) string { return text[:len(text)/2] }
	encryptedKey := func(string) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: "ENCRYPTED PRIVATE KEY", Bytes: []byte("key")}))
	}

	for what, c := range map[string]struct {
		save  func(text string) string
		cause string
	}{
		"CRLF":              {save: lineEnd("\r\n")},
		"CR":                {save: lineEnd("\r")},
		"a byte order mark": {save: withBOM},
		"UTF-16":            {save: asUTF16, cause: "is encoded as UTF-16"},
		"DER":               {save: asDER, cause: "is in a binary format such as DER"},
		"indented":          {save: lineEnd("\n  "), cause: "is not valid PEM"},
		"one line":          {save: lineEnd(`\n`), cause: "is not valid PEM"},
		"truncated":         {save: firstHalf, cause: "is not valid PEM"},
		"an encrypted key":  {save: encryptedKey, cause: "contains an encrypted key"},
	} {
		for i, file := range original.pem {
			saved := original
			saved.pem[i].text = c.save(file.text)

			got, err := saved.parse()
			if c.cause != "" {
				require.ErrorContains(t, err, file.path+" "+c.cause, what)
				continue
			}
			require.NoError(t, err, what)
			require.True(t, want.RootCAs.Equal(got.RootCAs), what)
			require.Equal(t, want.Certificates, got.Certificates, what)
		}
	}
}

// A byte order mark in the middle of a bundle doesn't hide the CA that follows it.
func TestParse_ConcatenatedBundle(t *testing.T) {
	plain := issue(t)
	marked := plain
	secondCA := issue(t).pem[0].text
	plain.pem[0].text += secondCA
	marked.pem[0].text += "\ufeff" + secondCA

	want, err := plain.parse()
	require.NoError(t, err)
	got, err := marked.parse()
	require.NoError(t, err)
	require.True(t, want.RootCAs.Equal(got.RootCAs))
}
