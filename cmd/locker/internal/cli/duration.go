package cli

import (
	"errors"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// A Duration is a flag that accepts the syntax of [time.ParseDuration], optionally preceded by
// weeks and days as in 1w2d12h. Like etcdctl and flock, it also accepts a number of seconds. A day
// is 24 hours.
type Duration time.Duration

// String implements [flag.Value].
func (d Duration) String() string {
	if d == 0 {
		return "" // so that the help shows no default
	}
	return time.Duration(d).String()
}

// Set implements [flag.Value].
func (d *Duration) Set(text string) error {
	if _, err := strconv.ParseFloat(text, 64); err == nil {
		text += "s" // a bare number is in seconds
	}

	parsed, err := time.ParseDuration(text)
	if err != nil {
		parsed, err = parseDays(text) // package time has no unit above hours
	}
	if err != nil {
		return err
	}
	*d = Duration(parsed)
	return nil
}

var (
	// withDays captures the number of weeks, the number of days, and the rest with its units.
	withDays    = regexp.MustCompile(`^[-+]?(?:([\d.]+)w)?(?:([\d.]+)d)?([\d.].*[hms])?$`)
	errDuration = errors.New("must be a number of seconds or a duration such as 1m30s, 24h or 7d")
)

// parseDays parses a duration that starts with weeks or days.
func parseDays(text string) (total time.Duration, err error) {
	match := withDays.FindStringSubmatch(text)
	if match == nil {
		return 0, errDuration
	}
	weeks := match[1]
	days := match[2]
	rest := match[3]
	if weeks == "" && days == "" {
		return 0, errDuration
	}

	// Package time has no unit above hours, so parse weeks and days as hours and scale the result.
	const (
		hoursPerDay  = 24
		hoursPerWeek = 7 * hoursPerDay
	)
	parts := []struct {
		text, unit string
		factor     time.Duration
	}{
		{text: weeks, unit: "h", factor: hoursPerWeek},
		{text: days, unit: "h", factor: hoursPerDay},
		{text: rest, factor: 1},
	}
	for _, part := range parts {
		if part.text == "" {
			continue
		}
		d, err := time.ParseDuration(part.text + part.unit)
		if err != nil {
			return 0, errDuration
		}
		if d > (math.MaxInt64-total)/part.factor {
			return 0, errDuration // the total would overflow
		}
		total += d * part.factor
	}

	if strings.HasPrefix(text, "-") { // withDays captures the parts without the sign
		total = -total
	}
	return total, nil
}
