package explore

import (
	"slices"
	"testing"
)

// found lists cases that once violated a guarantee with a single choice. TestFound guards against
// regressions by exploring their one-choice histories. The bugs were:
//
//   - A client released a lock after a backup, and then went idle. After the restore, the lock
//     stayed held because the client kept renewing its lease.
//   - The same happened after a restore with a bumped revision, which only a sweep can detect.
var found = []string{
	"Lock0 LockWait1 backup restore",
	"Read0 Read1 backup restore",
	"Lock0 Lock1 backup restore-bump",
}

func TestFound(t *testing.T) {
	if *only != "" {
		t.Skip("skipped because -case is set")
	}

	explored := 0
	for _, s := range scenarios(2 /* calls */, 2 /* disturbances */) {
		if !slices.Contains(found, s.String()) {
			continue
		}
		explored++

		e := newExploration(t, s)
		h := e.search(1 /* choice */, 1000 /* histories */)
		if h != nil {
			t.Errorf("%v, with the choices %v: %v\n%s", s, h.made, h.violations, h.printed())
		}
	}

	if explored != len(found) {
		t.Errorf("%d of %d cases exist", explored, len(found))
	}
}
