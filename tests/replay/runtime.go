package main

import (
	_ "embed"
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// The files that the overlay adds to the standard library. The edits below call them.
var (
	//go:embed scheduler.go.txt
	scheduler string

	//go:embed maps.go.txt
	mapOrder string
)

const cryptoRand = `package rand

import "runtime"

func replayRead(b []byte) bool { return runtime.ReplayRead(b) }
`

// hook tells package simnet that the runtime is patched.
const hook = `package simnet

import "runtime"

func init() { seedNextBubble = runtime.ReplayNextBubble }
`

// fastHash puts the rule of replayHash in front of a fast path's choice of a hash function.
const fastHash = "\tif byAddress(typ, m.seed) {\n\t\thash = 0\n\t} else$0"

// An edit replaces every occurrence of some text in the files of the standard library that match a
// pattern. In the replacement, $0 stands for the original text.
type edit struct{ files, text, replacement string }

var edits = []edit{
	// The order of goroutines.
	{"runtime/synctest.go", "\tgp.bubble = bubble\n", "$0\tif replayStart(gp) {\n\t\tdefer replayStop()\n\t}\n"},
	{"runtime/proc.go", "func runqput(pp *p, gp *g, next bool) {\n", "$0\tif replayHold(gp) {\n\t\treturn\n\t}\n"},
	{"runtime/proc.go", "\tif bubble != nil {\n\t\tbubble.decActive()\n\t}\n\n\tschedule()", "\treplayParked(gp)\n$0"},
	{"runtime/proc.go", "\tgdestroy(gp)\n\tschedule()", "\tgdestroy(gp)\n\treplayPass(gp)\n\tschedule()"},
	{"runtime/proc.go", "\tmcall(gosched_m)\n", "\tif replayOn() {\n\t\tmcall(replayYield)\n\t\treturn\n\t}\n$0"},

	// The order of a select's ready cases, and of timers that are due together.
	{"runtime/select.go", "cheaprandn(", "replayRandn("},
	{"runtime/time.go", "t.rand = cheaprand()", "t.rand = uint32(replayRand())"},

	// A select waits on its channels in the order of their addresses. Use their ages instead.
	{"runtime/chan.go", "\tlock mutex\n", "$0\tnumber uintptr\n"},
	{"runtime/chan.go", "\tc.dataqsiz = uint(size)\n", "$0\tc.number = atomic.Xadduintptr(&replayChannels, 1)\n"},
	{"runtime/select.go", "return uintptr(unsafe.Pointer(c))", "return c.number"},

	// A mutex changes its policy once a goroutine has waited for a millisecond of real time.
	{"runtime/sema.go", "func internal_sync_nanotime() int64 {\n", "$0\tif replayOn() {\n\t\treturn 1\n\t}\n"},

	// The garbage collector empties every sync.Pool.
	{"runtime/mgc.go", "\tif poolcleanup != nil {\n", "\tif poolcleanup != nil && replay.bubble == nil {\n"},

	// Random numbers.
	{"math/rand/rand.go", "runtime_rand runtime.rand\n", "runtime_rand runtime.replayRand\n"},
	{"math/rand/v2/rand.go", "runtime_rand runtime.rand\n", "runtime_rand runtime.replayRand\n"},
	{"crypto/rand/rand.go", "func Read(b []byte) (n int, err error) {\n", "$0\tif replayRead(b) {\n\t\treturn len(b), nil\n\t}\n"},

	// The order of a map, which depends on the process's hash keys, the map's seed, and addresses.
	{"internal/runtime/maps/runtime_alg.go", "bootstrapRand()", "uint64(i+1) * 0x9e3779b97f4a7c15"},
	{"runtime/rand.go", "func rand() uint64 {\n", "$0\tif replayOn() {\n\t\treturn replayMapSeed()\n\t}\n"},
	{"internal/runtime/maps/*.go", "typ.Hasher(", "replayHash(typ, "},
	{"internal/runtime/maps/table.go", "func (t *table) split(typ *abi.MapType, m *Map) {\n", "$0\treplayCheckSplit(typ, m)\n"},

	// The fast paths for word-sized keys don't call the hasher. They must agree with replayHash, or
	// a map with pointers as keys loses entries.
	{"internal/runtime/maps/runtime_fast32.go", "\tif memHashAESImplemented && ", fastHash},
	{"internal/runtime/maps/runtime_fast64.go", "\tif memHashAESImplemented && ", fastHash},
}

// patchRuntime returns an overlay for the standard library in the directory src, and for the
// repository in the directory root.
func patchRuntime(src, root string) (overlay, error) {
	files := overlay{}
	for _, e := range edits {
		if err := files.apply(src, e); err != nil {
			return nil, err
		}
	}

	files[filepath.Join(src, "runtime/replay.go")] = scheduler
	files[filepath.Join(src, "internal/runtime/maps/replay.go")] = mapOrder
	files[filepath.Join(src, "crypto/rand/replay.go")] = cryptoRand
	files[filepath.Join(root, "internal/simnet/replay_hook.go")] = hook
	return files, nil
}

// apply adds an edit to the overlay. It returns an error if the edit changes nothing.
func (o overlay) apply(src string, e edit) error {
	paths, err := filepath.Glob(filepath.Join(src, e.files))
	if err != nil {
		return err
	}

	replacement := strings.ReplaceAll(e.replacement, "$0", e.text)
	found := false
	for _, path := range paths {
		text, err := o.read(path)
		if err != nil {
			return err
		}
		if strings.Contains(text, e.text) {
			o[path] = strings.ReplaceAll(text, e.text, replacement)
			found = true
		}
	}

	if !found {
		return fmt.Errorf("%s doesn't contain %q", e.files, e.text)
	}
	return nil
}

// read returns the text of a file, including the edits that the overlay has made so far.
func (o overlay) read(path string) (string, error) {
	if text, edited := o[path]; edited {
		return text, nil
	}
	data, err := os.ReadFile(path)
	return string(data), err
}
