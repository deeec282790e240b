package show

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestShorten(t *testing.T) {
	for _, test := range []struct {
		text    string
		columns int
		want    string
	}{
		{"db-2:4711", 9, "db-2:4711"},
		{"db-2:4711", 8, "db-…4711"},
		{"db-2:4711", 1, "…"},
		{"注文注文注文", 8, "注…注文"},
		{"ｱｲｳｴ", 4, "ｱｲｳｴ"},
		{"e\u0301e\u0301e\u0301", 3, "e\u0301e\u0301e\u0301"},
		{"a\u0301b\u0301c\u0301d\u0301", 3, "a\u0301…d\u0301"},
		{"\u1112\u1161\u11ab", 2, "\u1112\u1161\u11ab"},
	} {
		require.Equal(t, test.want, Shorten(test.text, test.columns))
	}
}
