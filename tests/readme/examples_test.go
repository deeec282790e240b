package readme

import (
	"bytes"
	"errors"
	"fmt"
	"go/ast"
	"go/doc"
	"go/format"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// exampleHelpers lists the top-level declarations that an example may use. Anything else belongs in
// the example's body, because some documentation viewers show nothing but the body.
var exampleHelpers = map[string][]string{
	"ExampleClient_Schedule":     {"interval", "Next"}, // a method cannot be declared in a function
	"ExampleClient_Do_fromMutex": {"underMutex"},       // do_test.go tests it
}

// Every example, as pkg.go.dev shows it, compiles when pasted into another module.
func TestExamples(t *testing.T) {
	for module, patterns := range map[string][]string{
		".":                {"*_test.go", "lockertest/*_test.go"},
		"extra/gocron":     {"extra/gocron/*_test.go"},
		"extra/prometheus": {"extra/prometheus/*_test.go"},
	} {
		t.Run(module, func(t *testing.T) {
			require.NoError(t, pasteExamples(t, newDependentModule(t, module), read(t, patterns...)))
		})
	}
}

// TestExamples catches each way in which an example can depend on something that a user can't see.
func TestExamples_Broken(t *testing.T) {
	for name, c := range map[string]struct{ source, want string }{
		"helper in another file": {`func Example() { connect() }`, "Example is not self-contained"},
		"helper in the same file": {
			`func connect() {}; func Example() { connect() }`,
			"Example depends on the top-level declaration connect",
		},
		"variable in the same file": {
			`var machines []string; func Example() { _ = machines }`,
			"Example depends on the top-level declaration machines",
		},
		"internal package": {
			`import "github.com/PumpkinSeed/locker/internal/keys"; func Example() { _ = keys.MaxName }`,
			"use of internal package",
		},
		"name that only tests export": {
			`import "github.com/PumpkinSeed/locker"; func Example() { locker.OnlyInTests() }`,
			"undefined: locker.OnlyInTests",
		},
		"no examples": {``, "found no examples"},
	} {
		t.Run(name, func(t *testing.T) {
			sources := map[string]string{"a_test.go": "package a_test; " + c.source}
			err := pasteExamples(t, newDependentModule(t, "."), sources)
			require.ErrorContains(t, err, c.want)
		})
	}
}

// samples returns every example, and every code block in the documentation.
func samples(t *testing.T) (all []string) {
	t.Helper()
	for _, source := range read(t, "*_test.go", "lockertest/*_test.go", "extra/*/*_test.go") {
		all = append(all, regexp.MustCompile(`(?ms)^func Example.*?^}`).FindAllString(source, -1)...)
	}
	require.NotEmpty(t, all)

	for _, page := range pages(t) {
		all = append(all, block.FindAllString(page, -1)...)
	}
	return all
}

// A wait that is canceled, or whose outer lock is lost, can match LockDenied too, so a sample must
// rule out both before it tests for one.
func TestCanceledBeforeLockDenied(t *testing.T) {
	denied := regexp.MustCompile(`errors\.As\w*[\[(].*(LockDenied|&denied)`)
	checked := 0
	for _, sample := range samples(t) {
		at := denied.FindStringIndex(sample)
		if at == nil {
			continue
		}

		checked++
		for _, interruption := range []string{"context.Canceled", "ErrLost"} {
			if !strings.Contains(sample[:at[0]], interruption) {
				t.Errorf("a sample takes %s for a timeout:\n%s", interruption, sample)
			}
		}
	}
	require.NotZero(t, checked)
}

// log.Fatal skips the deferred Close, so a sample must not call it once it may be holding a lock.
func TestNoFatalWhileHolding(t *testing.T) {
	fatal := regexp.MustCompile(`(?s)\.(Lock|TryLock|LockWait)\([^)].*?(log\.Fatal\w*|os\.Exit)\(`)
	for _, sample := range samples(t) {
		if code := fatal.FindString(sample); code != "" {
			t.Errorf("a sample exits without releasing its lock:\n%s", code)
		}
	}
}

// The samples that internal/samples puts through failures are the ones that users see.
func TestCopies(t *testing.T) {
	marked := regexp.MustCompile(`(?ms)^\t*// Copied from (.*?):\n(.*?\n)\n?\t*// End of copy\.$`)
	source := read(t, samplesFile)[samplesFile]
	copies := marked.FindAllStringSubmatch(source, -1)
	require.NotEmpty(t, copies)

	for _, match := range copies {
		originals := strings.Split(match[1], " and ")
		code := unindent(match[2])
		for name, text := range read(t, originals...) {
			assertPart(t, unindent(text), code, name+" differs from its copy")
		}
	}
}

// pasteExamples writes the playable program of each example in sources to the module in dir, and
// compiles them all.
//
// Building 50 separate programs takes half a minute, so they become files of one package, with main
// renamed. That hides nothing: imports are per file, and Play is nil for an example that uses a
// name from another file.
func pasteExamples(t *testing.T, dir string, sources map[string]string) error {
	t.Helper()
	var errs []error
	found := 0
	for _, name := range slices.Sorted(maps.Keys(sources)) {
		fset := token.NewFileSet()
		file, err := parser.ParseFile(fset, name, sources[name], parser.ParseComments)
		require.NoError(t, err)

		for _, example := range doc.Examples(file) {
			found++
			function := "Example" + example.Name
			if example.Play == nil {
				errs = append(errs, fmt.Errorf("%s: %s is not self-contained", name, function))
				continue
			}

			for _, helper := range unlistedHelpers(function, example.Play) {
				errs = append(errs, fmt.Errorf("%s: %s depends on the top-level declaration %s", name, function, helper))
			}
			writeExample(t, filepath.Join(dir, path.Dir(name)), function, fset, example.Play)
		}
	}
	if found == 0 {
		return errors.New("found no examples")
	}

	out, err := exec.CommandContext(t.Context(), "go", "build", "-C", dir, "./...").CombinedOutput()
	if err != nil {
		errs = append(errs, fmt.Errorf("%w\n%s", err, out))
	}
	return errors.Join(errs...)
}

// unlistedHelpers returns the top-level names in an example's program that exampleHelpers doesn't
// allow.
func unlistedHelpers(function string, play *ast.File) []string {
	return slices.DeleteFunc(topLevelNames(play), func(name string) bool {
		return name == "main" || slices.Contains(exampleHelpers[function], name)
	})
}

// writeExample writes an example's program to the directory pkg, with main renamed to function.
func writeExample(t *testing.T, pkg, function string, fset *token.FileSet, play *ast.File) {
	t.Helper()
	var program bytes.Buffer
	require.NoError(t, format.Node(&program, fset, play))
	text := strings.Replace(program.String(), "package main", "package examples", 1)
	text = strings.Replace(text, "\nfunc main()", "\nfunc "+function+"()", 1)

	require.NoError(t, os.MkdirAll(pkg, 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(pkg, function+"_play.go"), []byte(text), 0o600))
}

// newDependentModule creates an empty module that requires a module of this repository, and returns
// its directory. It starts from that module's go.mod and go.sum, so no versions need resolving.
func newDependentModule(t *testing.T, module string) (dir string) {
	t.Helper()
	const library = "github.com/PumpkinSeed/locker"
	root, err := filepath.Abs(filepath.Join("..", ".."))
	require.NoError(t, err)

	dir = t.TempDir()
	for _, name := range []string{"go.mod", "go.sum"} {
		text, err := os.ReadFile(filepath.Join(root, module, name))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), text, 0o600))
	}

	required := path.Join(library, module)
	run(t, "go", "mod", "edit", "-C", dir,
		"-module=example.com/user",
		"-require="+required+"@v1.0.0",
		"-replace="+library+"="+root,
		"-replace="+required+"="+filepath.Join(root, module),
	)
	return dir
}

// topLevelNames returns the names that a file declares at the top level, including methods.
func topLevelNames(file *ast.File) (names []string) {
	for _, decl := range file.Decls {
		switch decl := decl.(type) {
		case *ast.FuncDecl:
			names = append(names, decl.Name.Name)
		case *ast.GenDecl:
			for _, spec := range decl.Specs {
				switch spec := spec.(type) {
				case *ast.TypeSpec:
					names = append(names, spec.Name.Name)
				case *ast.ValueSpec:
					for _, name := range spec.Names {
						names = append(names, name.Name)
					}
				}
			}
		}
	}
	return names
}
