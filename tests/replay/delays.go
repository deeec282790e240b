package main

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// functions is the source of the replacements for Mutex.Lock and Mutex.Unlock. Virtual time does
// not advance while a goroutine is blocked on a mutex, so a goroutine that paused while holding
// that mutex would never wake up. Lock therefore polls the mutex and sleeps between attempts.
const functions = `package syncutil

import (
	"math/rand/v2"
	"sync"
	"time"
)

func LockLater(mu *sync.Mutex) {
	pause()
	Lock(mu)
}

func UnlockAndPause(mu *sync.Mutex) {
	mu.Unlock()
	pause()
}

func pause() {
	switch n := rand.IntN(8); {
	case n == 0:
		time.Sleep(rand.N(5 * time.Millisecond))
	case n%4 == 1:
		time.Sleep(rand.N(50 * time.Microsecond))
	case n%4 == 2:
		time.Sleep(1)
	}
}

func Lock(mu *sync.Mutex) {
	for wait := time.Microsecond; !mu.TryLock(); wait = min(2*wait, 100*time.Microsecond) {
		time.Sleep(wait)
	}
}

func Unlock(mu *sync.Mutex) { mu.Unlock() }

// A PollingLocker makes Cond.Wait poll its mutex too.
type PollingLocker struct{ *sync.Mutex }

func (l PollingLocker) Lock() { Lock(l.Mutex) }

// A Once polls too, because its function may pause while a second caller waits.
type Once struct {
	mu   sync.Mutex
	once sync.Once
}

func (o *Once) Do(f func()) {
	Lock(&o.mu)
	defer o.mu.Unlock()
	o.once.Do(f)
}
`

var (
	// The packages to rewrite. Those in library get the random pauses, and those in environment get
	// only the polling Lock.
	library = []string{
		".",
		"internal/etcd",
		"internal/etcd/groupcommit",
		"internal/etcd/lease",
		"internal/etcd/login",
		"internal/etcd/member",
		"internal/etcd/request",
		"internal/etcd/retry",
		"internal/etcd/trust",
		"internal/etcd/watch",
		"internal/holds",
		"internal/protocol",
		"internal/syncutil",
	}
	environment = []string{
		"internal/memetcd",
		"internal/simnet",
		"tests/explore",
		"tests/simulation",
	}

	packageClause = regexp.MustCompile(`(?m)^package \w+$`)
	lockCall      = regexp.MustCompile(`(?m)^(\t+)([\w.]+)\.Lock\(\)$`)
	unlockCall    = regexp.MustCompile(`(?m)^(\t+|\t+defer )([\w.]+)\.Unlock\(\)$`)
	onceField     = regexp.MustCompile(`(?m)^(\t\w+ +)sync\.Once\b`)
	condLiteral   = regexp.MustCompile(`sync\.Cond\{L: (&[\w.]+)\}`)
)

// injectDelays returns an overlay for the repository in the directory root. It makes the library's
// goroutines pause at random before they lock a mutex and after they unlock one, which lets the
// simulation find bugs that need an unusual timing.
func injectDelays(root string) (overlay, error) {
	files := overlay{filepath.Join(root, "internal/syncutil/delays.go"): functions}
	for _, folder := range library {
		if err := files.replaceLocking(root, folder, "LockLater", "UnlockAndPause"); err != nil {
			return nil, err
		}
	}
	for _, folder := range environment {
		if err := files.replaceLocking(root, folder, "Lock", "Unlock"); err != nil {
			return nil, err
		}
	}
	return files, nil
}

// replaceLocking makes the files in a folder call the named functions to lock and unlock a mutex.
func (o overlay) replaceLocking(root, folder, lockFunction, unlockFunction string) error {
	paths, err := filepath.Glob(filepath.Join(root, folder, "*.go"))
	if err != nil {
		return err
	}

	for _, path := range paths {
		data, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		text := string(data)

		// A suite declares this constant, in any of its files, to find out about the delays.
		if before, after, found := strings.Cut(text, "const delayed = false"); found {
			text = before + "const delayed = true" + after
			o[path] = text
		}
		if !lockCall.MatchString(text) && !onceField.MatchString(text) {
			continue
		}

		// The replacements are in package syncutil, which every other package has to import.
		prefix := ""
		if folder != "internal/syncutil" {
			prefix = "delays."
			const importLine = `import delays "github.com/PumpkinSeed/locker/internal/syncutil"`
			text = packageClause.ReplaceAllString(text, "$0\n"+importLine)
		}

		text = lockCall.ReplaceAllString(text, "${1}"+prefix+lockFunction+"(&$2)")
		text = unlockCall.ReplaceAllString(text, "${1}"+prefix+unlockFunction+"(&$2)")
		if onceField.MatchString(text) {
			text = onceField.ReplaceAllString(text, "${1}"+prefix+"Once")
			text += "\nvar _ sync.Once\n" // the file may have no other use for its import
		}
		text = condLiteral.ReplaceAllString(text, "sync.Cond{L: "+prefix+"PollingLocker{Mutex: $1}}")
		o[path] = text
	}
	return nil
}
