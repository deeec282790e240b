package simulation

import (
	"fmt"
	"strings"
)

// queueInfix separates the lock name from the waiter's lease ID in the key of a queue entry.
const queueInfix = "/.waiting/"

// The name of the simulation's semaphore, and the name under which its slots share a queue.
const (
	semaphore = "s"
	slotQueue = semaphore + "/.slots"
)

// The name and keys of the simulation's read-write lock. A writer holds the door. The readers in
// one client share a key with the prefix readers, and a reader that had to wait holds the door
// briefly.
const (
	rwLock  = "r"
	door    = rwLock + "/.rw/door"
	readers = rwLock + "/.rw/reader/"
	writes  = "write " // the prefix of the door's value while a writer holds it
)

// impatient is the suffix that marks the value of a try-lock.
const impatient = "!"

func slotName(slot int) string { return fmt.Sprint(slotQueue, "/#", slot) }

func isSlot(name string) bool { return strings.HasPrefix(name, slotQueue+"/#") }

// kindOf classifies a key as "lock", "slot", "reader" or "writer".
func kindOf(key string) string {
	switch {
	case isSlot(key):
		return "slot"
	case key == door:
		return "writer"
	case strings.HasPrefix(key, readers):
		return "reader"
	}
	return "lock"
}

// publicName returns the name that callers use for the lock that a key belongs to.
func publicName(key string) string {
	name, _, _ := strings.Cut(key, "/")
	return name
}

func leaseOf(id string) (lease int64) {
	fmt.Sscanf(id, "%x", &lease)
	return lease
}
