package etcd_test

import (
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const module = "github.com/PumpkinSeed/locker"

// The locking packages may import package etcd, but none of its subpackages.
func TestLockPackagesUseOnlyTheFacade(t *testing.T) {
	for _, folder := range []string{"../..", "../keys", "../holds", "../queue", "../protocol"} {
		for _, path := range imports(t, folder) {
			require.False(t, strings.HasPrefix(path, module+"/internal/etcd/"), "%s imports %s", folder, path)
		}
	}
}

// Package etcd and its subpackages know nothing about locks: syncutil and userfile are the only
// other packages of this module that they may import.
func TestNoLocksBehindTheFacade(t *testing.T) {
	folders := append([]string{"."}, subpackages(t)...)
	require.Contains(t, folders, "request")

	for _, folder := range folders {
		for _, path := range imports(t, folder) {
			if strings.HasPrefix(path, module) {
				require.Regexp(t, `/internal/(etcd/.*|syncutil|userfile)$`, path, folder)
			}
		}
	}
}

// Each subpackage imports only those in earlier layers. The order is the one that package request
// documents.
func TestSubpackagesImportOneWay(t *testing.T) {
	layers := [][]string{
		{"failure"},
		{"creds", "member"},
		{"retry"},
		{"login"},
		{"trust"},
		{"dial"},
		{"request"},
		{"lease", "watch", "groupcommit"},
	}
	for _, folder := range subpackages(t) {
		require.Contains(t, slices.Concat(layers...), folder, "every subpackage needs a layer")
	}

	for i, layer := range layers {
		earlier := slices.Concat(layers[:i]...)
		for _, folder := range layer {
			for _, path := range imports(t, folder) {
				if name, ok := strings.CutPrefix(path, module+"/internal/etcd/"); ok {
					require.Contains(t, earlier, name, "%s imports %s", folder, name)
				}
			}
		}
	}
}

// subpackages returns the directories of package etcd's subpackages.
func subpackages(t *testing.T) (folders []string) {
	entries, err := os.ReadDir(".")
	require.NoError(t, err)

	for _, entry := range entries {
		if entry.IsDir() {
			folders = append(folders, entry.Name())
		}
	}
	return folders
}

// imports returns the import paths used by the non-test files in a directory.
func imports(t *testing.T, folder string) (paths []string) {
	names, err := filepath.Glob(filepath.Join(folder, "*.go"))
	require.NoError(t, err)
	require.NotEmpty(t, names, folder)

	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}

		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ImportsOnly)
		require.NoError(t, err)
		for _, spec := range file.Imports {
			path, err := strconv.Unquote(spec.Path.Value)
			require.NoError(t, err)
			paths = append(paths, path)
		}
	}
	return paths
}
