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

func (s Duration) String() string {
	if s == 0 {
		return ""
	}
	return time.Duration(s).String()
}

func (s *Duration) Set(text string) error {
	if _, err := strconv.ParseFloat(text, 64); err == nil {
		text += "s"
	}
	d, err := time.ParseDuration(text)
	if err != nil {
		d, err = parseDays(text)
	}
	if err != nil {
		return err
	}
	*s = Duration(d)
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
	if match == nil || match[1]+match[2] == "" {
		return 0, errDuration
	}
	for _, part := range []struct {
		text   string
		factor time.Duration
	}{{match[1] + "h", 7 * 24}, {match[2] + "h", 24}, {match[3], 1}} {
		if part.text == "" || part.text == "h" {
			continue
		}
		d, err := time.ParseDuration(part.text)
		if err != nil || d > (math.MaxInt64-total)/part.factor {
			return 0, errDuration
		}
		total += d * part.factor
	}
	if strings.HasPrefix(text, "-") {
		total = -total
	}
	return total, nil
}
