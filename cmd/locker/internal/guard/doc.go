// Package guard supervises a command and all its descendants. It knows nothing about locks.
//
// The guard is a second process of this program, between `locker run` and the command. It starts
// the command, and kills it with all its descendants if `locker run` exits or fails to extend the
// deadline in time. `locker run` controls the guard through [Start] and [Process], by sending it
// orders: lines of text that carry the current deadline and optionally request a signal. [Main] is
// the guard's entry point.
//
// On Linux, both processes adopt orphaned descendants, so if one of them dies, the other can still
// find every process.
package guard
