package job

import (
	"bytes"
	"fmt"
	"os"
	"strings"
	"time"
	_ "time/tzdata" // for containers without time zones
)

// ErrZone says that TZ names no zone. Package time takes such a zone for UTC without an error. It
// is set before the command line is read.
var ErrZone error

// UseZone makes TZ the local zone, as date(1) does.
func UseZone() {
	tz, ok := os.LookupEnv("TZ")
	if !ok {
		return // /etc/localtime
	}
	if zone, err := zoneOf(strings.TrimPrefix(tz, ":")); err == nil {
		time.Local = zone
	} else {
		ErrZone = err
	}
}

// zoneOf returns the zone with a name such as Europe/Berlin, with the path of a file, or in the
// notation of POSIX, such as CET-1CEST,M3.5.0,M10.5.0/3.
func zoneOf(tz string) (*time.Location, error) {
	if strings.HasPrefix(tz, "/") {
		data, err := os.ReadFile(tz)
		if err != nil {
			return nil, fmt.Errorf("TZ: %w", err)
		}
		return time.LoadLocationFromTZData(tz, data)
	}
	if zone, err := time.LoadLocation(tz); err == nil {
		return zone, nil
	}
	if strings.EqualFold(tz, "UTC") || strings.EqualFold(tz, "GMT") {
		return time.UTC, nil
	}
	// A file with a time zone ends with the rule for the future, in the notation of POSIX. This file
	// has nothing else. If the rule is wrong, its only other zone counts, which has the name "?".
	const counts = 6 * 4
	header := append([]byte("TZif2"), make([]byte, 15)...)
	data := bytes.Join([][]byte{
		header, make([]byte, counts), // of version 1, without content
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
