package main

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A plain etcd client hangs on a partitioned member, so the command must send every request through
// internal/etcd. It may name clientv3.Config, but has no way to get a client or a connection.
func TestNoPlainEtcdClient(t *testing.T) {
	files := 0
	err := filepath.WalkDir(".", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
		if err != nil {
			return err
		}

		files++
		checkImports(t, path, file)
		checkUsesOfClientv3(t, path, file)
		return nil
	})
	require.NoError(t, err)
	require.Greater(t, files, 40)
}

// checkImports asserts that the only way for a file to reach etcd's client or gRPC is an import
// named clientv3.
func checkImports(t *testing.T, path string, file *ast.File) {
	for _, spec := range file.Imports {
		namedClientv3 := spec.Name != nil && spec.Name.Name == "clientv3"
		if namedClientv3 && spec.Path.Value == `"go.etcd.io/etcd/client/v3"` {
			continue
		}
		assert.NotRegexp(t, `etcd/client/|google.golang.org/grpc|locker/internal/etcd/`, spec.Path.Value, path)
	}
}

// checkUsesOfClientv3 asserts that a file uses nothing from clientv3 but Config.
func checkUsesOfClientv3(t *testing.T, path string, file *ast.File) {
	for node := range ast.Preorder(file) {
		selector, ok := node.(*ast.SelectorExpr)
		if !ok {
			continue
		}
		if pkg, ok := selector.X.(*ast.Ident); ok && pkg.Name == "clientv3" {
			assert.Equal(t, "Config", selector.Sel.Name, "%s uses clientv3", path)
		}
	}
}
