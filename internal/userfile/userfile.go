// Package userfile reads the files that a user points to, which may be huge, endless or encoded as
// UTF-16.
package userfile

import (
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// Read returns the contents and the mode of a file or pipe. It fails as soon as it has read more
// than maxMiB mebibytes.
//
// A byte order mark at the start is removed, and UTF-16 that follows one is converted to UTF-8. All
// other bytes are returned unchanged, because they may be binary data or part of a password. That
// includes carriage returns, and the marks in the middle of concatenated files.
func Read(path string, maxMiB int64) (text string, mode fs.FileMode, err error) {
	file, err := os.Open(path)
	if err != nil {
		return "", 0, err
	}
	defer file.Close()

	info, err := file.Stat()
	if err != nil {
		return "", 0, err
	}

	// A pipe has no size to check in advance, so try to read one byte more than is allowed.
	maxBytes := maxMiB << 20
	reader := io.LimitReader(file, maxBytes+1)
	if info.Mode().IsRegular() && strings.HasPrefix(path, "/dev/") {
		// On macOS, reopening /dev/stdin or /dev/fd/N keeps the offset of the previous read.
		reader = io.NewSectionReader(file, 0, maxBytes+1)
	}

	var contents strings.Builder
	n, err := io.Copy(&contents, reader)
	if err != nil {
		return "", 0, err
	}
	if n > maxBytes {
		return "", 0, fmt.Errorf("%s exceeds the size limit of %d MiB", path, maxMiB)
	}

	text, _, err = transform.String(unicode.BOMOverride(transform.Nop), contents.String())
	return text, info.Mode(), err
}
