package job

import (
	"bytes"
	"fmt"
	"os"
	"strings"
	"time"
	_ "time/tzdata" // for containers without time zones

	"github.com/PumpkinSeed/locker/internal/userfile"
)

// maxZoneFile is the size limit of a zone file, in MiB. Real ones take a few kilobytes.
const maxZoneFile = 1

// ErrZone is non-nil if TZ is not a valid time zone, which package time would silently treat as
// UTC. [UseZone] sets it before the command line is parsed.
var ErrZone error

// UseZone sets the local time zone from TZ, accepting the same forms as date(1).
func UseZone() {
	tz, ok := os.LookupEnv("TZ")
	if !ok {
		return // package time uses /etc/localtime
	}
	if zone, err := zoneOf(strings.TrimPrefix(tz, ":")); err == nil {
		time.Local = zone
	} else {
		ErrZone = err
	}
}

// zoneOf returns the time zone for a name such as Europe/Berlin, the path of a zone file, or a
// POSIX rule such as CET-1CEST,M3.5.0,M10.5.0/3.
func zoneOf(tz string) (*time.Location, error) {
	if strings.HasPrefix(tz, "/") {
		text, _, err := userfile.Read(tz, maxZoneFile)
		if err != nil {
			return nil, fmt.Errorf("TZ: %w", err)
		}
		zone, err := time.LoadLocationFromTZData(tz, []byte(text))
		if err != nil {
			return nil, fmt.Errorf("TZ: %s is not a time zone file: %w", tz, err)
		}
		return zone, nil
	}
	if zone, err := time.LoadLocation(tz); err == nil {
		return zone, nil
	}
	if strings.EqualFold(tz, "UTC") || strings.EqualFold(tz, "GMT") {
		return time.UTC, nil
	}
	// A TZif file ends with a POSIX rule for future times, so build a file that has only that rule
	// and one placeholder zone named "?". Package time falls back to the placeholder if the rule is
	// invalid.
	const counts = 6 * 4
	header := append([]byte("TZif2"), make([]byte, 15)...)
	data := bytes.Join([][]byte{
		header, make([]byte, counts), // an empty version 1 block
		header, {counts - 1: 2, counts - 5: 1}, // 2 bytes of names, 1 zone
		{5: 0}, []byte("?\x00"),
		[]byte("\n" + tz + "\n"),
	}, nil)
	zone, err := time.LoadLocationFromTZData(tz, data)
	if err == nil {
		if name, _ := time.Now().In(zone).Zone(); name != "?" {
			return zone, nil
		}
	}
	return nil, fmt.Errorf("unknown time zone TZ=%q; use a name such as Europe/Berlin or a POSIX rule such as CET-1CEST", tz)
}
