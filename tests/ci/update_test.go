package ci

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/mod/module"
	"golang.org/x/mod/zip"
)

const (
	dependency = "example.com/dependency"
	server     = "go.etcd.io/etcd/server/v3"
)

// versions maps each module file to the versions of dependency and server that it requires.
type versions map[string]string

// initial is a small version of this repository's layout.
var initial = versions{
	"go.mod":                        "v1.0.0 v3.5.7",
	"extra/adapter/go.mod":          "v1.0.0 v3.5.7",
	"tests/go.mod":                  "v1.2.0 v3.6.0",
	"tests/peers/go.mod":            "v1.1.0-rc.1 v3.6.0",
	"tests/versions/etcd35/go.mod":  "v1.0.0 v3.5.7",
	"tests/versions/etcd357/go.mod": "v1.0.0 v3.5.7",
}

func TestUpdate(t *testing.T) {
	r := newRepository(t)
	r.update(0, "raising", dependency+"@v1.1.0", server+"@v3.5.8")
	require.Equal(t, versions{
		"go.mod":                        "v1.1.0 v3.5.8",
		"extra/adapter/go.mod":          "v1.1.0 v3.5.8",
		"tests/go.mod":                  "v1.2.0 v3.6.0", // never lowered
		"tests/peers/go.mod":            "v1.1.0 v3.6.0",
		"tests/versions/etcd35/go.mod":  "v1.0.0 v3.5.8", // only the server changes
		"tests/versions/etcd357/go.mod": "v1.0.0 v3.5.7",
	}, r.versions())

	r.update(0, "etcd35/go.mod: keeping "+server+" at v3.5.8", server+"@latest")
	require.Equal(t, "v1.0.0 v3.5.8", r.versions()["tests/versions/etcd35/go.mod"])
	require.Equal(t, "v1.1.0 v3.6.1", r.versions()["go.mod"])
	require.Equal(t, "v1.2.0 v3.6.1", r.versions()["tests/go.mod"])
}

// Without arguments, update repairs the modules that a go get in the root module has broken.
func TestUpdate_Tidy(t *testing.T) {
	r := newRepository(t)
	r.run("go", "get", dependency+"@v1.1.0")
	r.update(0, "")
	require.Equal(t, "v1.1.0 v3.5.7", r.versions()["extra/adapter/go.mod"])
}

// A failed update changes nothing.
func TestUpdate_Failure(t *testing.T) {
	r := newRepository(t)
	write(t, r.dir, "tests/versions/etcd357/broken.go", `package p; import _ "example.com/missing"`)
	r.run("git", "add", ".")

	r.update(2, "expected MODULE@VERSION", dependency)
	r.update(2, "no module file requires example.com/other", dependency+"@v1.1.0", "example.com/other@v1.0.0")
	r.update(1, dependency+"@v1.9.9", dependency+"@v1.9.9")
	r.update(1, "all module files were restored", dependency+"@v1.1.0")

	r.run("git", "diff", "--exit-code")
}

// A repository is a git repository with a copy of .ci/update and the module files in initial. Its
// dependencies come from a local module proxy.
type repository struct {
	t   *testing.T
	dir string
}

func newRepository(t *testing.T) repository {
	r := repository{t: t, dir: t.TempDir()}

	proxy := t.TempDir()
	publish(t, proxy, dependency, "v1.0.0", "v1.1.0-rc.1", "v1.1.0", "v1.2.0")
	publish(t, proxy, server, "v3.5.7", "v3.5.8", "v3.6.0", "v3.6.1")
	t.Setenv("GOPROXY", "file://"+proxy)
	t.Setenv("GOSUMDB", "off")
	t.Setenv("GOMODCACHE", t.TempDir())
	t.Setenv("GOFLAGS", "-modcacherw") // lets the test delete the module cache

	write(t, r.dir, ".ci/update", read(t, "../../.ci/update"))
	for file, required := range initial {
		r.writeModule(file, required)
	}

	r.run("git", "init", "--quiet")
	r.run("git", "add", ".")
	require.Equal(t, initial, r.versions())
	return r
}

// writeModule creates a module file from an entry of [versions], along with an empty checksum file
// and the source that imports what it requires.
func (r repository) writeModule(file, required string) {
	r.t.Helper()
	var dependencyVersion, serverVersion string
	_, err := fmt.Sscan(required, &dependencyVersion, &serverVersion)
	require.NoError(r.t, err)

	name := path.Join("example.com/root", path.Dir(file))
	imports := fmt.Sprintf("package p; import (_ %q; _ %q)", dependency, server)
	write(r.t, r.dir, path.Dir(file)+"/p.go", imports)

	text := fmt.Sprintf("module %s\ngo 1.27.0\n", name)
	text += fmt.Sprintf("require %s %s\n", dependency, dependencyVersion)
	text += fmt.Sprintf("require %s %s\n", server, serverVersion)
	if file == "extra/adapter/go.mod" {
		text += "require example.com/root v0.0.0\nreplace example.com/root => ../..\n"
		write(r.t, r.dir, "extra/adapter/root.go", `package p; import _ "example.com/root"`)
	}

	write(r.t, r.dir, file, text)
	write(r.t, r.dir, strings.TrimSuffix(file, "mod")+"sum", "")
}

// update runs .ci/update, and checks its exit status and that its output contains text.
func (r repository) update(status int, text string, args ...string) {
	r.t.Helper()
	script := filepath.Join(r.dir, ".ci", "update")
	out, got := bash(r.t, append([]string{script}, args...)...)
	require.Equal(r.t, status, got, out)
	require.Contains(r.t, out, text)
}

// run runs a command that must succeed.
func (r repository) run(name string, args ...string) {
	r.t.Helper()
	cmd := exec.CommandContext(r.t.Context(), name, args...)
	cmd.Dir = r.dir
	out, err := cmd.CombinedOutput()
	require.NoError(r.t, err, "%s\n%s", cmd, out)
}

// versions returns what each module file currently requires.
func (r repository) versions() versions {
	found := versions{}
	for file := range initial {
		text := read(r.t, filepath.Join(r.dir, file))
		version := func(module string) string {
			return regexp.MustCompile(module + ` (\S+)`).FindStringSubmatch(text)[1]
		}
		found[file] = version(dependency) + " " + version(server)
	}
	return found
}

// publish adds versions of an empty module to the module proxy in the directory proxy.
func publish(t *testing.T, proxy, name string, versions ...string) {
	t.Helper()
	source := t.TempDir()
	write(t, source, "go.mod", "module "+name)
	write(t, source, "p.go", "package p")

	list := ""
	for _, version := range versions {
		var archive bytes.Buffer
		require.NoError(t, zip.CreateFromDir(&archive, module.Version{Path: name, Version: version}, source))
		write(t, proxy, name+"/@v/"+version+".zip", archive.String())
		write(t, proxy, name+"/@v/"+version+".mod", "module "+name)
		write(t, proxy, name+"/@v/"+version+".info", `{"Version":"`+version+`"}`)
		list += version + "\n"
	}
	write(t, proxy, name+"/@v/list", list)
}

// write creates a file below dir, along with any missing directories.
func write(t *testing.T, dir, name, text string) {
	t.Helper()
	file := filepath.Join(dir, name)
	require.NoError(t, os.MkdirAll(filepath.Dir(file), 0o700))
	require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
}
