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
	return contents.String(), info.Mode(), nil
}

// IsUTF16 reports whether text that should start with an ASCII character is encoded as UTF-16, with
// or without a byte order mark.
func IsUTF16(text string) bool {
	const (
		littleEndianBOM = "\xff\xfe"
		bigEndianBOM    = "\xfe\xff"
	)
	if strings.HasPrefix(text, littleEndianBOM) || strings.HasPrefix(text, bigEndianBOM) {
		return true
	}

	// In UTF-16, an ASCII character takes two bytes, one of which is zero.
	firstChar := text[:min(2, len(text))]
	return strings.Contains(firstChar, "\x00")
}
