// Package install tests that users can install the library, the adapters and the CLI, and that the
// library and the CLI compile for other platforms.
package install

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/tools/go/packages"
)

// The library and the CLI compile for platforms that CI doesn't run on. The test type-checks all
// packages from source, which finds the same errors as go build in a tenth of the time.
func TestPlatforms(t *testing.T) {
	if testing.Short() {
		t.Skip("skipping a long test in short mode")
	}

	for _, platform := range []string{"darwin/amd64", "freebsd/amd64", "windows/amd64"} {
		t.Run(platform, func(t *testing.T) {
			goos, goarch, _ := strings.Cut(platform, "/")
			found, err := packages.Load(&packages.Config{
				Mode: packages.LoadAllSyntax,
				Dir:  "../..",
				Env:  append(os.Environ(), "GOOS="+goos, "GOARCH="+goarch, "CGO_ENABLED=0"),
			}, "./...")
			require.NoError(t, err)
			require.NotEmpty(t, found)

			packages.Visit(found, nil, func(p *packages.Package) {
				for _, fault := range p.Errors {
					assert.Fail(t, fault.Error())
				}
			})
		})
	}
}
