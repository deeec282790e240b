package connect

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/shelltest"
)

func TestParseConfig(t *testing.T) {
	assignments, err := parseConfig("\n# A='\n A=b \r\nEMPTY=\nB=\"it's \\$5\"\nexport=1\nA=c:2379,http://d:1")
	require.NoError(t, err)
	require.Equal(t, []assignment{
		{3, "A", "b"},
		{4, "EMPTY", ""},
		{5, "B", "it's $5"},
		{6, "export", "1"},
		{7, "A", "c:2379,http://d:1"},
	}, assignments)

	for text, want := range map[string]string{
		"\ufeffA=b":                  "b",
		"\ufeff# comment\r\nA=b\r\n": "b",
		"# one\n\ufeff# two\nA=b":    "b",
		"# comment\rA=b\r":           "b",
		"# it's='\rA=b # '\r# end\n": "b",
		"A='b\r'\r":                  "b\r",
		"export A=b":                 "b",
		"A=b\nexport A B # comment":  "b",
		"export\tA\t=\t'b'\t#c":      "b",
		"A = b":                      "b",
		"A=b # it's $5":              "b",
		"A='b' # 'c'":                "b",
		"A=a#b":                      "a#b",
		"A=a#b #c":                   "a#b",
		"A='a # b'":                  "a # b",
		`A="a \" # b" # c`:           `a " # b`,
		"A=' b '":                    " b ",
		"A= # comment":               "",
	} {
		assignments, err := parseConfig(text)
		require.NoError(t, err, text)
		require.Len(t, assignments, 1, text)
		require.Equal(t, "A="+want, assignments[0].name+"="+assignments[0].value, text)
	}
}

func TestParseConfig_Errors(t *testing.T) {
	for want, texts := range map[string][]string{
		"line 2 is not of the form NAME=VALUE": {"A=b\nsecret", "\n1A=secret", "\n=secret", "\nA: secret", "\nset A=secret", "A=\nsecret=="},
		"line 1: write the value of A in single quotes": {
			"A=secret c", "A=$(secret)", "A='secret's'", "A=\"`secret`\"", `A="secret\"`, "A='", "A='secret # c",
			"A=#secret", "A = #secret", "A='secret'#c", "export A=b B=secret",
		},
	} {
		for _, text := range texts {
			_, err := parseConfig(text)
			require.ErrorContains(t, err, want, text)
			require.NotContains(t, err.Error(), "secret")
		}
	}
}

func TestParseConfig_LineEnds(t *testing.T) {
	for _, end := range []string{"\n", "\r\n", "\r"} {
		text := strings.Join([]string{"# comment", "A=a # comment", "", "B='b'", `C="c"`}, end)
		assignments, err := parseConfig(text)
		require.NoError(t, err)
		require.Equal(t, []assignment{{2, "A", "a"}, {4, "B", "b"}, {5, "C", "c"}}, assignments, "%q", end)
	}
}

// Every accepted value means the same to a shell, and no tolerated decoration changes it.
func TestParseConfig_Shell(t *testing.T) {
	var words []string
	for _, text := range shelltest.RandomTexts(20000) {
		for _, word := range []string{text, "'" + text + "'", `"` + text + `"`} {
			value, ok := unquote(word)
			if !ok || strings.Contains(text, "\n") {
				continue
			}
			words = append(words, word)

			comment, _, _ := strings.Cut(text, "\r") // a CR ends the line
			for _, line := range []string{"A=" + word, "\ufeffexport A = " + word + " # " + comment + "\r\n"} {
				assignments, err := parseConfig(line)
				require.NoError(t, err, line)
				require.Equal(t, []assignment{{1, "A", value}}, assignments, line)
			}
		}
	}

	require.Greater(t, len(words), 10000)
	t.Run("bash", func(t *testing.T) {
		for _, text := range mangledByBash(t) {
			t.Logf("skipping words that contain %q, which this bash doesn't preserve", text)
			words = slices.DeleteFunc(words, func(word string) bool { return strings.Contains(word, text) })
		}

		parsed := make([]string, len(words))
		for i, word := range words {
			parsed[i], _ = unquote(word)
		}
		require.Equal(t, parsed, shelltest.Expand(t, "bash", words))
	})
}

// mangledByBash returns the texts that the installed bash changes, even though they are quoted.
func mangledByBash(t *testing.T) (mangled []string) {
	for _, text := range []string{
		"\\\x7f", // bash 3.2, which macOS ships, inserts a byte between a backslash and DEL
		"\r",     // MSYS2's bash, which Git for Windows ships, drops carriage returns
	} {
		expanded := shelltest.Expand(t, "bash", []string{`"` + text + `"`})
		if expanded[0] != text {
			mangled = append(mangled, text)
		}
	}
	return mangled
}

func FuzzParseConfig(f *testing.F) {
	f.Add("# comment\nETCDCTL_ENDPOINTS=a:1,b:2\r\n\nETCDCTL_USER='a:b'")
	f.Add("\ufeffexport A = \"b # c\" # d\nexport A")
	f.Add("# comment\rA='b\r'\rB=c")

	f.Fuzz(func(t *testing.T, text string) {
		assignments, err := parseConfig(text)
		require.True(t, err == nil || assignments == nil)
		for _, a := range assignments {
			require.Regexp(t, `^[A-Za-z_]\w*$`, a.name)
			require.Contains(t, configLine.FindAllString(text, -1)[a.line-1], a.name)
			require.NotContains(t, a.value, "\n")
		}
	})
}
