package show

import (
	"fmt"
	"time"
)

// Duration returns a time for people, such as 26h or 9d.
func Duration(d time.Duration) string {
	switch {
	case d < time.Minute:
		return d.Truncate(time.Second).String()
	case d < time.Hour:
		return fmt.Sprintf("%dm", d/time.Minute)
	case d < 72*time.Hour:
		return fmt.Sprintf("%dh", d/time.Hour)
	}
	return fmt.Sprintf("%dd", d/(24*time.Hour))
}

// Lease returns a lease as etcdctl writes it, and 0 for none.
func Lease(lease int64) string {
	if lease == 0 {
		return "0"
	}
	return fmt.Sprintf("%016x", lease)
}
