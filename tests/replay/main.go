// Command replay makes simulations repeatable. It writes an overlay file for the go command, and
// prints its path:
//
//	go test -C tests -overlay "$(go run -C tests ./replay)" ./simulation -seeds 1000
//
// The overlay patches the installed Go runtime, so that a seed decides everything that is normally
// left to chance inside [simnet.Replay]; see runtime.go. The same seed then gives the same history
// on any machine with the same architecture and Go release. The overlay changes nothing on disk,
// and doesn't affect the scheduling of other tests.
//
// If the patches don't fit the installed Go release, replay fails, and so does the go command that
// gets its output. That includes a toolchain in the module cache, whose files the go command
// refuses to replace. The tests still run without -overlay.
//
// With -delays, the overlay also makes the library's goroutines pause at random, as they might on a
// busy machine; see delays.go. That works with tests/explore too.
package main

import (
	"crypto/sha256"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// An overlay maps the absolute path of a source file to the text that replaces it. The file need
// not exist.
type overlay map[string]string

func main() {
	log.SetFlags(0)
	log.SetPrefix("replay: ")
	delays := flag.Bool("delays", false, "make the library's goroutines pause at random")
	flag.Parse()

	path, err := generate(*delays)
	if err != nil {
		// The shell ignores the exit status of "$(...)" in an argument, and the go command ignores
		// an empty -overlay flag, so name a file that doesn't exist.
		fmt.Println("replay-failed")
		log.Fatal(err)
	}
	fmt.Println(path)
}

// generate writes the overlay for the installed Go release, and returns its path.
func generate(delays bool) (path string, err error) {
	goroot, err := goCommand("env", "GOROOT")
	if err != nil {
		return "", err
	}
	root, err := filepath.Abs("..") // go run -C tests runs this command in the tests directory
	if err != nil {
		return "", err
	}

	files, err := patchRuntime(filepath.Join(goroot, "src"), root)
	if err == nil {
		err = files.compile()
	}
	if err != nil {
		return "", fmt.Errorf("the patches don't fit the Go release in %s; port them, or omit -overlay: %w", goroot, err)
	}

	if delays {
		delayed, err := injectDelays(root)
		if err != nil {
			return "", err
		}
		maps.Copy(files, delayed)
	}
	return files.write()
}

// compile checks that the patched packages of the standard library compile.
func (o overlay) compile() error {
	path, err := o.write()
	if err != nil {
		return err
	}
	_, err = goCommand("build", "-overlay", path, "crypto/rand", "math/rand", "math/rand/v2")
	return err
}

// write saves the overlay in the format that the go command reads, and returns its path.
func (o overlay) write() (path string, err error) {
	paths := map[string]string{}
	for name, text := range o {
		paths[name], err = store(filepath.Base(name), []byte(text))
		if err != nil {
			return "", err
		}
	}

	data, err := json.Marshal(struct{ Replace map[string]string }{paths})
	if err != nil {
		return "", err
	}
	return store("overlay.json", data)
}

// store saves a file in the user's cache directory, and returns its path. The path depends on the
// content and the write is atomic, so concurrent runs in several clones can't disturb each other.
func store(name string, data []byte) (path string, err error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	dir := filepath.Join(cache, "locker-tests", "replay")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}

	sum := sha256.Sum256(data)
	path = filepath.Join(dir, fmt.Sprintf("%x-%s", sum[:8], name))

	temporary := fmt.Sprint(path, ".", os.Getpid())
	if err := os.WriteFile(temporary, data, 0o644); err != nil {
		return "", err
	}
	return path, os.Rename(temporary, path)
}

// goCommand runs the go command and returns its output.
func goCommand(args ...string) (string, error) {
	var stderr strings.Builder
	cmd := exec.Command("go", args...)
	cmd.Stderr = &stderr

	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("go %s: %w\n%s", args[0], err, &stderr)
	}
	return strings.TrimSpace(string(out)), nil
}
