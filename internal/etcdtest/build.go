package etcdtest

import (
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync"
)

// build compiles tests/cluster, once per process, and caches the binary for later processes. On
// Unix, each process builds to its own hard link and then renames it into place, so that none ever
// runs or replaces a partially written file.
var build = sync.OnceValues(func() (program string, err error) {
	root, err := repositoryRoot()
	if err != nil {
		return "", err
	}
	program, err = cachedProgram(root)
	if err != nil {
		return "", err
	}

	if runtime.GOOS == "windows" {
		// A rename can't replace a running program there, but go build moves it out of the way.
		return program, compile(root, program)
	}

	fresh := program + "." + strconv.Itoa(os.Getpid())
	defer os.Remove(fresh)
	os.Link(program, fresh) // lets go build skip linking if the cached binary is up to date

	if err := compile(root, fresh); err != nil {
		return "", err
	}
	return program, os.Rename(fresh, program)
})

// compile builds the cluster program of the clone in root.
func compile(root, output string) error {
	cmd := exec.Command("go", "build", "-C", filepath.Join(root, "tests"), "-o", output, "./cluster")
	out, err := cmd.CombinedOutput()
	if err != nil {
		return fmt.Errorf("go build -C %s/tests ./cluster: %w\n%s", root, err, out)
	}
	return nil
}

// repositoryRoot returns the directory of the library's module.
func repositoryRoot() (string, error) {
	// runtime.Caller would report no directory in a binary that was built with -trimpath.
	list := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "github.com/PumpkinSeed/locker")
	list.Stderr = os.Stderr
	dir, err := list.Output()
	if err != nil {
		return "", fmt.Errorf("find the repository: %w", err)
	}
	return strings.TrimSpace(string(dir)), nil
}

// cachedProgram returns the path for the cluster program of the clone in root, and creates its
// directory.
func cachedProgram(root string) (string, error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		cache = os.TempDir()
	}
	dir := filepath.Join(cache, "locker-tests")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}

	sum := sha256.Sum256([]byte(root))
	name := fmt.Sprintf("cluster-%x", sum[:8])
	if runtime.GOOS == "windows" {
		name += ".exe" // os/exec finds no program without it
	}
	return filepath.Join(dir, name), nil
}
