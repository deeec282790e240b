package compat

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// Earlier and current clients share a read-write lock, and a writer never overlaps with another
// holder.
func TestReaders(t *testing.T) { runTogether(t, "readers") }

// Earlier and current clients share a busy semaphore, in which the current ones acquire several
// slots at once. Every call is served, and no slot has two holders.
func TestBusySemaphore(t *testing.T) { runTogether(t, "slots") }

// runTogether runs a program with both versions at the same time, on the same name and file.
func runTogether(t *testing.T, program string) {
	t.Parallel()
	current := build(t, programsDir(t), "./"+program)
	earlier := build(t, checkout(t, previous, program), "./"+program)
	programs := []string{current, current, earlier}

	name := etcdtest.NewName()
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))

	var running sync.WaitGroup
	for _, program := range programs {
		running.Go(func() {
			cmd := exec.CommandContext(t.Context(), program, strings.Join(machines, ","), name, file)
			out, err := cmd.CombinedOutput()
			assert.NoError(t, err, "%s", out)
		})
	}
	running.Wait()
}
