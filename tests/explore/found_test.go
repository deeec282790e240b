package explore

import (
	"slices"
	"testing"
)

// Each of these cases has broken a guarantee with one choice. TestFound explores all such
// histories.
//
//   - A client released a lock after a backup, and had nothing else to do. The restored lock stayed
//     taken, because the client went on renewing its lease.
//   - The same happened after a restore with a bumped revision, which only a sweep can detect.
var found = []string{"Lock0 LockWait1 backup restore", "Read0 Read1 backup restore", "Lock0 Lock1 backup restore-bump"}

func TestFound(t *testing.T) {
	if *only != "" {
		t.Skip("skipped because -case is set")
	}
	explored := 0
	for _, s := range scenarios(2, 2) {
		if !slices.Contains(found, s.String()) {
			continue
		}
		explored++
		e := newExploration(t, s)
		if h := e.search(1, 1000); h != nil {
			t.Errorf("%v, with the choices %v: %v\n%s", s, h.made, h.violations, h.printed())
		}
	}
	if explored != len(found) {
		t.Errorf("%d of %d cases exist", explored, len(found))
	}
}
