package job

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A POSIX rule agrees with the corresponding named zone at every hour of a year.
func TestZoneOf(t *testing.T) {
	for posix, name := range map[string]string{
		"JST-9":                        "Asia/Tokyo",
		"<+0530>-5:30":                 "Asia/Kolkata",
		"CET-1CEST,M3.5.0,M10.5.0/3":   "Europe/Berlin",
		"EST5EDT":                      "America/New_York",
		"AEST-10AEDT,M10.1.0,M4.1.0/3": "Australia/Sydney",
		"<-03>3":                       "America/Sao_Paulo",
		"IST-1GMT0,M10.5.0,M3.5.0/1":   "Europe/Dublin",
		"<+1245>-12:45<+1345>,M9.5.0/2:45,M4.1.0/3:45": "Pacific/Chatham",
		"utc":  "UTC",
		"UTC0": "UTC",
		"":     "UTC",
	} {
		zone, err := zoneOf(posix)
		require.NoError(t, err)
		want, err := time.LoadLocation(name)
		require.NoError(t, err)

		for now := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC); now.Year() == 2026; now = now.Add(time.Hour) {
			require.Equal(t, now.In(want).Format(time.DateTime), now.In(zone).Format(time.DateTime), posix)
		}
	}

	for _, wrong := range []string{
		"Asia/Tokio", "Tokyo", "JST", "+9", "9", "CET-1CEST,M3", "CET-1CEST,M3.5.0,M10.5.0/3,x",
		" Asia/Tokyo", "../passwd", "/no/such/file", "/etc/passwd",
	} {
		_, err := zoneOf(wrong)
		require.Error(t, err, wrong)
	}
}
