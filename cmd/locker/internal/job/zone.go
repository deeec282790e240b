package job

import (
	"encoding/binary"
	"fmt"
	"os"
	"slices"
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

	zone, err := zoneOf(strings.TrimPrefix(tz, ":")) // POSIX allows a leading colon
	if err != nil {
		ErrZone = err // reported only where a tick depends on the zone
		return
	}
	time.Local = zone
}

// zoneOf returns the time zone for a name such as Europe/Berlin, the path of a zone file, or a
// POSIX rule such as CET-1CEST,M3.5.0,M10.5.0/3.
func zoneOf(tz string) (*time.Location, error) {
	if strings.HasPrefix(tz, "/") {
		return zoneFromFile(tz)
	}
	if zone, err := time.LoadLocation(tz); err == nil {
		return zone, nil
	}
	// LoadLocation is case-sensitive.
	if strings.EqualFold(tz, "UTC") || strings.EqualFold(tz, "GMT") {
		return time.UTC, nil
	}
	if zone, ok := zoneFromRule(tz); ok {
		return zone, nil
	}
	return nil, fmt.Errorf("unknown time zone TZ=%q; "+
		"use a name such as Europe/Berlin or a POSIX rule such as CET-1CEST", tz)
}

// zoneFromFile loads the zone file that TZ names.
func zoneFromFile(path string) (*time.Location, error) {
	text, _, err := userfile.Read(path, maxZoneFile)
	if err != nil {
		return nil, fmt.Errorf("TZ: %w", err)
	}

	zone, err := time.LoadLocationFromTZData(path, []byte(text))
	if err != nil {
		return nil, fmt.Errorf("TZ: %s is not a time zone file: %w", path, err)
	}
	return zone, nil
}

// zoneFromRule returns the time zone for a POSIX rule. ok is false if the rule is invalid.
func zoneFromRule(rule string) (zone *time.Location, ok bool) {
	// Package time parses such a rule only at the end of a TZif file, where it covers future times.
	// So build a file that has only the rule and one placeholder zone.
	const (
		placeholder = "?"
		zoneNames   = placeholder + "\x00"
		zoneSize    = 6 // a zone's offset, daylight saving flag and name index, which are all 0
	)
	data := slices.Concat(
		tzifHeader(0, 0), // an empty version 1 block
		tzifHeader(1, len(zoneNames)),
		make([]byte, zoneSize),
		[]byte(zoneNames),
		[]byte("\n"+rule+"\n"),
	)
	zone, err := time.LoadLocationFromTZData(rule, data)
	if err != nil {
		return nil, false
	}

	// Package time falls back to the placeholder if the rule is invalid.
	if name, _ := time.Now().In(zone).Zone(); name == placeholder {
		return nil, false
	}
	return zone, true
}

// tzifHeader returns the header of a TZif block that has only zones and their names.
func tzifHeader(zones, nameBytes int) []byte {
	const (
		reservedSize    = 15
		otherCountsSize = 4 * 4 // two kinds of indicators, leap seconds and transitions
	)
	header := append([]byte("TZif2"), make([]byte, reservedSize+otherCountsSize)...)
	header = binary.BigEndian.AppendUint32(header, uint32(zones))
	return binary.BigEndian.AppendUint32(header, uint32(nameBytes))
}
