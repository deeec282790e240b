package holds

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

// The later step's obstacle wins if it has one. Either way, the result has etcd's latest error.
func TestObstacle_Or(t *testing.T) {
	earlier := Obstacle{Taken: true, Holder: "earlier", Err: errors.New("outdated")}
	for _, err := range []error{nil, errTest} {
		require.Equal(t, Obstacle{Taken: true, Holder: "earlier", Err: err}, Obstacle{Err: err}.Or(earlier))
		current := Obstacle{Taken: true, Holder: "later", Err: err}
		past := current.Past()
		require.Equal(t, current, current.Or(earlier))
		require.Equal(t, past, past.Or(earlier))
	}
}
