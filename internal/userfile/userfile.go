// Package userfile reads the files that a user points to, which may be huge, endless or in the
// wrong encoding.
package userfile

import (
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
)

// Read returns the contents and the mode of a file or pipe. It fails as soon as it has read more
// than maxMiB mebibytes.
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
	var b strings.Builder
	switch n, err := io.Copy(&b, io.LimitReader(file, maxMiB<<20+1)); {
	case err != nil:
		return "", 0, err
	case n > maxMiB<<20:
		return "", 0, fmt.Errorf("%s exceeds the size limit of %d MiB", path, maxMiB)
	}
	return b.String(), info.Mode(), nil
}

// IsUTF16 reports whether text that should start with an ASCII character is encoded as UTF-16, with
// or without a byte order mark.
func IsUTF16(text string) bool {
	return strings.HasPrefix(text, "\xff\xfe") || strings.HasPrefix(text, "\xfe\xff") || strings.Contains(text[:min(2, len(text))], "\x00")
}
