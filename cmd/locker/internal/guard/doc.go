// Package guard supervises a command and all its descendants, and kills them at a deadline. It
// knows nothing about locks.
package guard
