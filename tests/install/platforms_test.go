// Package install tests that users can install the library, the adapters and the command, and that
// these compile for other systems.
package install

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/tools/go/packages"
)

// The library and its command compile for the systems that CI does not run on. The test checks the
// types of all packages from their source. That finds the same errors as go build, in a tenth of
// the time.
func TestPlatforms(t *testing.T) {
	for _, platform := range []string{"darwin/amd64", "freebsd/amd64", "windows/amd64", "aix/ppc64"} {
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
