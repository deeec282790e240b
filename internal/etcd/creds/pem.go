package creds

import (
	"encoding/pem"
	"fmt"
	"regexp"
	"strings"

	"github.com/PumpkinSeed/locker/internal/userfile"
)

// maxPEM is the size limit of a certificate or key file, in MiB. A bundle of all public CAs takes
// less than one.
const maxPEM = 16

// A pemFile is a PEM file as it was last read.
type pemFile struct {
	path  string // "" if there is no file
	text  string
	piped bool // the file can be read only once
}

// openPEM reads a file. If one of the earlier files has the same path, openPEM returns that file
// instead of reading it again, because one pipe may carry both a certificate and its key.
func openPEM(path string, earlier ...pemFile) (pemFile, error) {
	if path == "" {
		return pemFile{}, nil
	}
	for _, f := range earlier {
		if f.path == path {
			return f, nil
		}
	}

	text, mode, err := userfile.Read(path, maxPEM)
	return pemFile{path: path, text: text, piped: !mode.IsRegular()}, err
}

// reread returns f with the file's current contents.
func (f pemFile) reread() (pemFile, error) {
	if f.piped {
		return f, nil
	}
	return openPEM(f.path)
}

// editorMarks removes what makes package pem skip a block: carriage returns, and the byte order
// marks that are left inside a bundle when files are concatenated.
var editorMarks = strings.NewReplacer("\ufeff", "", "\r\n", "\n", "\r", "\n")

func (f pemFile) bytes() []byte { return []byte(editorMarks.Replace(f.text)) }

var encryptedKey = regexp.MustCompile(`BEGIN ENCRYPTED PRIVATE KEY|Proc-Type: 4,ENCRYPTED`)

// explain appends to err why the files could not be parsed, if it can tell.
func explain(err error, files ...pemFile) error {
	for _, f := range files {
		if problem := f.formatProblem(); problem != "" {
			return fmt.Errorf("%w: %s %s", err, f.path, problem)
		}
	}
	return err
}

// formatProblem describes a common mistake in the file's format, or returns "" if it finds none.
func (f pemFile) formatProblem() string {
	const asn1Sequence = "\x30" // the first byte of a binary certificate or key

	text := string(f.bytes())
	hasBeginLine := strings.Contains(text, "-----BEGIN")
	switch {
	case strings.HasPrefix(text, asn1Sequence) && !hasBeginLine:
		return "is in a binary format such as DER or PKCS #12; convert it to PEM"
	case encryptedKey.MatchString(text):
		return "contains an encrypted key, which is not supported; decrypt it with openssl pkey"
	case hasBeginLine && !hasBlock(text):
		return "is not valid PEM; check that it is complete, has its line breaks, and is not indented"
	default:
		return ""
	}
}

func hasBlock(text string) bool {
	block, _ := pem.Decode([]byte(text))
	return block != nil
}
