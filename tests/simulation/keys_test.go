package simulation

import (
	"fmt"
	"strconv"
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
	reads   = "read "  // the same for a reader
)

// impatient is the suffix that marks the value of a try-lock.
const impatient = "!"

// isTry reports whether a value is that of a try-lock.
func isTry(value string) bool { return strings.HasSuffix(value, impatient) }

// lockName returns the name of plain lock i.
func lockName(i int) string { return string(rune('a' + i)) }

// lockNames returns the names of the first n plain locks.
func lockNames(n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = lockName(i)
	}
	return names
}

func slotName(slot int) string { return fmt.Sprint(slotQueue, "/#", slot) }

// slotNames returns the names of the first n slots.
func slotNames(n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = slotName(i)
	}
	return names
}

func isSlot(name string) bool { return strings.HasPrefix(name, slotQueue+"/#") }

// slotBelow reports whether a caller with this slot count can use the named slot.
func slotBelow(name string, count int) bool {
	_, number, _ := strings.Cut(name, "#")
	slot, _ := strconv.Atoi(number)
	return slot < count
}

func isReader(key string) bool { return strings.HasPrefix(key, readers) }

// isRW reports whether a key belongs to the read-write lock.
func isRW(key string) bool { return key == door || isReader(key) }

// kindOf classifies a key as "lock", "slot", "reader" or "writer".
func kindOf(key string) string {
	switch {
	case isSlot(key):
		return "slot"
	case key == door:
		return "writer"
	case isReader(key):
		return "reader"
	}
	return "lock"
}

// publicName returns the name that callers use for the lock that a key belongs to.
func publicName(key string) string {
	name, _, _ := strings.Cut(key, "/")
	return name
}

// leaseOf parses the hexadecimal lease ID at the end of a queue entry's key.
func leaseOf(id string) (lease int64) {
	fmt.Sscanf(id, "%x", &lease)
	return lease
}
