package main

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
)

// A table is a result table with one row per peer. All of its columns have the same unit.
type table struct {
	title     string // states the unit, and whether higher or lower is better
	note      string // describes the workload
	peers     []peer
	omitRetry bool

	columns []column
}

type column struct {
	name, format string
	values       []float64 // one per peer
}

func (t *table) add(name, format string, values []float64) {
	t.columns = append(t.columns, column{name, format, values})
}

func (t *table) print() {
	header := []string{"lock", "server"}
	if !t.omitRetry {
		header = append(header, "retry interval")
	}
	rule := strings.Repeat("|---", len(header)) + strings.Repeat("|--:", len(t.columns)) + "|"
	for _, c := range t.columns {
		header = append(header, c.name)
	}

	fmt.Printf("\n### %s\n\n%s\n\n", t.title, t.note)
	printRow(header...)
	fmt.Println(rule)

	for i, p := range t.peers {
		cells := []string{p.library, p.server.Name}
		if !t.omitRetry {
			cells = append(cells, cmp.Or(p.retry, "notified"))
		}
		for _, c := range t.columns {
			cells = append(cells, fmt.Sprintf(c.format, c.values[i]))
		}
		printRow(cells...)
	}
}

func printRow(cells ...string) { fmt.Println("| " + strings.Join(cells, " | ") + " |") }

// count formats a number with a noun in the singular or plural.
func count(n int, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return fmt.Sprint(n, " ", noun)
}

// printSettings describes the machine, and each server and library once.
func printSettings(peers []peer) {
	fmt.Print("### Settings\n\n")
	if *quick {
		fmt.Print("This is a smoke test (-quick), so the results are not meaningful.\n\n")
	}
	fmt.Printf("%s, %s (GOMAXPROCS=%d), %s/%s, %s. Clients and servers share the machine and its disk, and connect over loopback TCP without TLS. Settings that are not listed have their defaults.\n",
		cpuModel(), count(runtime.NumCPU(), "core"), runtime.GOMAXPROCS(0),
		runtime.GOOS, runtime.GOARCH, runtime.Version())

	printDistinct("server", peers, func(p peer) []string {
		return []string{p.server.Name, p.server.Version, p.server.Settings}
	})
	printDistinct("lock", peers, func(p peer) []string {
		return []string{p.library, moduleVersions(p.modules), p.settings}
	})
}

// printDistinct prints a settings table, skipping duplicate rows.
func printDistinct(kind string, peers []peer, row func(peer) []string) {
	fmt.Printf("\n| %s | version | settings |\n|---|---|---|\n", kind)
	var seen [][]string
	for _, p := range peers {
		cells := row(p)
		duplicate := slices.ContainsFunc(seen, func(s []string) bool { return slices.Equal(s, cells) })
		if !duplicate {
			seen = append(seen, cells)
			printRow(cells...)
		}
	}
}

// moduleVersions returns the versions of the modules that this program was built with.
func moduleVersions(paths []string) string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return "unknown"
	}

	var versions []string
	for _, m := range info.Deps {
		if !slices.Contains(paths, m.Path) {
			continue
		}
		version := m.Version
		if m.Replace != nil {
			version = "(this checkout)"
		}
		versions = append(versions, strings.TrimPrefix(m.Path, "github.com/")+" "+version)
	}
	return strings.Join(versions, ", ")
}

func cpuModel() string {
	info, _ := os.ReadFile("/proc/cpuinfo") // exists only on Linux
	if m := regexp.MustCompile(`model name\s*: (.+)`).FindSubmatch(info); m != nil {
		return string(m[1])
	}
	return "Unknown CPU"
}
