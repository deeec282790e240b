package main

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A bad command gets an error that names the cause, and changes no member.
func TestDo_BadCommand(t *testing.T) {
	running := &member{name: "m0", exited: make(chan struct{})}
	stopped := &member{name: "m1"}
	c := &cluster{members: []*member{running, stopped}}

	for line, want := range map[string]string{
		"kill":      `no member "" among 2`,
		"kill 2":    `no member "2" among 2`,
		"kill 0,0":  "member 0 named twice",
		"kill 0,1":  "member m1 is not running",
		"start 1,0": "member m0 is running",
		"isolate 1": "started without -partitions",
		"explode 0": `unknown command "explode"`,
	} {
		_, err := c.do(t.Context(), line)
		assert.EqualError(t, err, want, line)
	}
}

// A port conflict is recognized in the system's own words, so that start tries other ports.
func TestExitError_AddressInUse(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	_, conflict := net.Listen("tcp", l.Addr().String())
	require.Error(t, conflict)

	m := &member{dir: filepath.Join(t.TempDir(), "m0"), cmd: new(exec.Cmd)}
	require.NoError(t, os.WriteFile(m.dir+".log", []byte(conflict.Error()), 0o600))
	require.ErrorIs(t, m.exitError(), errAddressInUse)
}
