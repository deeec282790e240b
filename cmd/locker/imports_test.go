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
	require.NoError(t, filepath.WalkDir(".", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
		if err != nil {
			return err
		}
		files++
		for _, spec := range file.Imports {
			if spec.Name == nil || spec.Name.Name != "clientv3" || spec.Path.Value != `"go.etcd.io/etcd/client/v3"` {
				assert.NotRegexp(t, `etcd/client/|google.golang.org/grpc|locker/internal/etcd/`, spec.Path.Value, path)
			}
		}
		for node := range ast.Preorder(file) {
			if s, ok := node.(*ast.SelectorExpr); ok {
				if pkg, ok := s.X.(*ast.Ident); ok && pkg.Name == "clientv3" {
					assert.Equal(t, "Config", s.Sel.Name, "%s uses clientv3", path)
				}
			}
		}
		return nil
	}))
	require.Greater(t, files, 40)
}
