package creds

import (
	"crypto/tls"
	"encoding/pem"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"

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

// encodings are the ways in which editors and shells save a text file. All but the first start it
// with a byte order mark.
var encodings = map[string]encoding.Encoding{
	"UTF-8":     unicode.UTF8,
	"UTF-8 BOM": unicode.UTF8BOM,
	"UTF-16LE":  unicode.UTF16(unicode.LittleEndian, unicode.UseBOM),
	"UTF-16BE":  unicode.UTF16(unicode.BigEndian, unicode.UseBOM),
}

// cat saves each text with the given encoding and line end, and concatenates the results.
func cat(t *testing.T, e encoding.Encoding, lineEnd string, texts ...string) (contents string) {
	for _, text := range texts {
		saved, err := e.NewEncoder().String(strings.ReplaceAll(text, "\n", lineEnd))
		require.NoError(t, err)
		contents += saved
	}
	return contents
}

// withFile returns f after its file number i has been overwritten and read again.
func withFile(t *testing.T, f tlsFiles, i int, contents string) tlsFiles {
	require.NoError(t, os.WriteFile(f.pem[i].path, []byte(contents), 0o600))
	file, err := f.pem[i].reread()
	require.NoError(t, err)
	f.pem[i] = file
	return f
}

// Each file means the same however it was saved, and so does a bundle of concatenated files.
func TestParse_Encodings(t *testing.T) {
	const comment = "# Issuer: Zürich\n"
	original := issue(t)
	ca, cert, key := original.pem[0].text, original.pem[1].text, original.pem[2].text
	secondCA := issue(t).pem[0].text
	want, err := withFile(t, original, 0, ca+secondCA).parse()
	require.NoError(t, err)

	for what, bundle := range map[string][]string{
		"one file":             {ca + secondCA},
		"after a comment":      {comment + ca + secondCA},
		"two files":            {ca, secondCA},
		"two files, commented": {comment + ca, comment + secondCA},
	} {
		for name, e := range encodings {
			for _, lineEnd := range []string{"\n", "\r\n", "\r"} {
				saved := withFile(t, original, 0, cat(t, e, lineEnd, bundle...))
				saved = withFile(t, saved, 1, cat(t, e, lineEnd, cert))
				saved = withFile(t, saved, 2, cat(t, e, lineEnd, key))

				got, err := saved.parse()
				require.NoError(t, err, "%s, %s, %q", what, name, lineEnd)
				require.True(t, want.RootCAs.Equal(got.RootCAs), "%s, %s, %q", what, name, lineEnd)
				require.Equal(t, want.Certificates, got.Certificates, "%s, %s, %q", what, name, lineEnd)
			}
		}
	}
}

// A file in the wrong format is rejected with the cause.
func TestParse_Mistakes(t *testing.T) {
	original := issue(t)

	lineEnd := func(end string) func(string) string {
		return func(text string) string { return strings.ReplaceAll(text, "\n", end) }
	}
	asDER := func(text string) string {
		block, _ := pem.Decode([]byte(text))
		return string(block.Bytes)
	}
	firstHalf := func(text string) string { return text[:len(text)/2] }
	encryptedKey := func(string) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: "ENCRYPTED PRIVATE KEY", Bytes: []byte("key")}))
	}
	encryptedUTF16 := func(text string) string {
		return cat(t, encodings["UTF-16LE"], "\r\n", encryptedKey(text))
	}

	for what, c := range map[string]struct {
		save  func(text string) string
		cause string
	}{
		"DER":                        {save: asDER, cause: "is in a binary format such as DER"},
		"indented":                   {save: lineEnd("\n  "), cause: "is not valid PEM"},
		"one line":                   {save: lineEnd(`\n`), cause: "is not valid PEM"},
		"truncated":                  {save: firstHalf, cause: "is not valid PEM"},
		"an encrypted key":           {save: encryptedKey, cause: "contains an encrypted key"},
		"an encrypted key in UTF-16": {save: encryptedUTF16, cause: "contains an encrypted key"},
	} {
		for i, file := range original.pem {
			_, err := withFile(t, original, i, c.save(file.text)).parse()
			require.ErrorContains(t, err, file.path+" "+c.cause, what)
		}
	}
}
