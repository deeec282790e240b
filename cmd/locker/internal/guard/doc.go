// Package guard supervises a command and all its descendants. It knows nothing about locks.
//
// The guard is a second process of this program, between `locker run` and the command. It starts
// the command, and kills it with all its descendants if `locker run` exits or fails to extend the
// deadline in time. [Start] and [Process] are for `locker run`, and [Main] is the guard itself.
//
// Each of the two processes adopts the other's descendants, so the death of one hides no process
// from the other.
package guard
