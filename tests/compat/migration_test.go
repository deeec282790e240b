package compat

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// Migrating from etcd's Mutex or Election takes two rolling deploys, as docs/migration.md
// describes. During each one, workers of two versions compete for the lock. A worker gets its
// version from the name that it is invoked by.
func TestMigration(t *testing.T) {
	long(t)
	worker := build(t, programsDir(t), "./worker", "-tags=migration")
	dir := t.TempDir()

	for _, versions := range [][3]string{{"Mutex", "Do+Mutex", "Do"}, {"Election", "Lead+Election", "Lead"}} {
		var programs []string
		for _, version := range versions {
			program := filepath.Join(dir, version)
			require.NoError(t, os.Symlink(worker, program))
			programs = append(programs, program)
		}

		t.Run(versions[0]+" to "+versions[1], func(t *testing.T) { testContention(t, 0 /* slots */, programs[0], programs[1]) })
		t.Run(versions[1]+" to "+versions[2], func(t *testing.T) { testContention(t, 0 /* slots */, programs[1], programs[2]) })
	}
}
