//go:build !(linux || darwin || freebsd || openbsd || dragonfly)

package proc

func AncestorsEnv(string) []string { return nil }
