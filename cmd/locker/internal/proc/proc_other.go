//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package proc

// AncestorsEnv returns nil, because other processes' environments aren't available on these
// systems.
func AncestorsEnv(string) []string { return nil }
