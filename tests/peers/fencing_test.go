package main

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A recipe is the SQL with which a holder reads a balance and writes a new one.
type recipe struct{ read, write string }

// interleavings lists every order of the read and the write of two holders. A is the stale holder,
// which may be paused at any step, and B acquires the lock after A has lost it.
var interleavings = []string{"AABB", "ABAB", "ABBA", "BAAB", "BABA", "BBAA"}

// The statements in the guide lose no accepted deposit, wherever the stale holder is paused.
func TestFencing(t *testing.T) {
	db := connectPostgres(t)
	stale, current := fencingTokens(t)
	lostIn := func(r recipe) (lost []string) {
		for _, order := range interleavings {
			_, err := db.Exec(t.Context(), `DROP TABLE IF EXISTS accounts;
				CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL, token bigint NOT NULL DEFAULT 0);
				INSERT INTO accounts VALUES (7, 0)`)
			require.NoError(t, err)
			holders := map[rune]*deposit{'A': {amount: 100, token: stale}, 'B': {amount: 10, token: current}}
			for _, holder := range order {
				holders[holder].step(t, db, r)
			}
			require.NotZero(t, holders['B'].accepted, "%s: the current holder was rejected", order)
			var balance int64
			require.NoError(t, db.QueryRow(t.Context(), "SELECT balance FROM accounts").Scan(&balance))
			if balance != holders['A'].accepted+holders['B'].accepted {
				lost = append(lost, order)
			}
		}
		return lost
	}
	require.Empty(t, lostIn(guideRecipe(t)))

	withoutClaim := recipe{
		read:  "SELECT balance FROM accounts WHERE id = :id",
		write: "UPDATE accounts SET balance = :balance, token = :token WHERE id = :id AND token <= :token",
	}
	require.Equal(t, []string{"ABAB", "BAAB"}, lostIn(withoutClaim), "checking the token only on writes must lose updates")
}

// A deposit is one holder's read-modify-write.
type deposit struct {
	amount, token int64

	steps    int
	fenced   bool  // the read returned no row
	balance  int64 // as read
	accepted int64 // amount, once the write has updated the row
}

// step runs the deposit's next statement.
func (d *deposit) step(t *testing.T, db *pgx.Conn, r recipe) {
	args := pgx.NamedArgs{"id": 7, "token": d.token, "balance": d.balance + d.amount}
	named := strings.NewReplacer(":", "@")
	switch d.steps++; {
	case d.steps == 1:
		err := db.QueryRow(t.Context(), named.Replace(r.read), args).Scan(&d.balance)
		if d.fenced = errors.Is(err, pgx.ErrNoRows); !d.fenced {
			require.NoError(t, err)
		}
	case !d.fenced:
		result, err := db.Exec(t.Context(), named.Replace(r.write), args)
		require.NoError(t, err)
		d.accepted = result.RowsAffected() * d.amount
	}
}

// guideRecipe returns the statements in the guide's section on fencing.
func guideRecipe(t *testing.T) recipe {
	guide, err := os.ReadFile(filepath.Join("..", "..", "docs", "guide.md"))
	require.NoError(t, err)
	statements := regexp.MustCompile(`(?m)^(UPDATE|SELECT) .*$`).FindAllString(string(guide), -1)
	require.Len(t, statements, 2)
	return recipe{statements[0], statements[1]}
}

// fencingTokens returns the tokens of a holder whose lease has expired, and of the next holder.
func fencingTokens(t *testing.T) (stale, current int64) {
	server := lockertest.NewServer(t)
	a := server.NewClient().TryLock(t.Context(), "accounts/7", "A")
	require.Equal(t, locker.Success, a.Msg, a.Err)
	server.ExpireLeases()
	b := server.NewClient().TryLock(t.Context(), "accounts/7", "B")
	require.Equal(t, locker.Success, b.Msg, b.Err)
	return a.Token, b.Token
}

// connectPostgres starts a server, or skips the test if PostgreSQL is not installed.
func connectPostgres(t *testing.T) *pgx.Conn {
	debian, _ := filepath.Glob("/usr/lib/postgresql/*/bin")
	t.Setenv("PATH", strings.Join(append([]string{os.Getenv("PATH")}, debian...), string(filepath.ListSeparator)))
	if !installed("postgres") || !installed("initdb") {
		t.Skip("PostgreSQL is not installed")
	}
	var s servers
	t.Cleanup(func() { require.NoError(t, s.stop()) })
	postgres, err := s.startPostgres(t.Context())
	require.NoError(t, err)
	db, err := pgx.Connect(t.Context(), postgres.Addrs[0])
	require.NoError(t, err)
	t.Cleanup(func() { db.PgConn().Conn().Close() })
	return db
}
