package memetcd

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// Every keepalive and every put checks the keys of its lease, so the check must not visit each key
// for a sender that needs no permissions.
func TestMayAll_SkipsKeysWithoutAuthentication(t *testing.T) {
	l := &lease{keys: map[string]bool{}}
	for i := range 10 {
		l.keys[fmt.Sprint(i)] = true
	}

	for exempt, want := range map[bool]int{true: 0, false: len(l.keys)} {
		checks := 0
		caller := sender{users: newUsers(), name: "shop", exempt: exempt}
		err := caller.mayAll(l, func(_, _ []byte) error {
			checks++
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, want, checks)
	}
}
