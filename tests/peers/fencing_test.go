package main

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A recipe is the SQL with which a holder deposits money. The holder claims the account, reads the
// balance, writes a new one in a transaction, and commits.
type recipe struct {
	claim string   // returns the account's balance, or no row to a stale holder
	read  string   // returns the balance, if it is in another row
	write []string // the transaction, which is rolled back if a statement affects no rows
}

// The statements in the guide lose no accepted deposit, wherever the stale holder is paused,
// whereas the obvious alternatives do.
func TestFencing(t *testing.T) {
	const (
		reset       = "DELETE FROM accounts; DELETE FROM savings; INSERT INTO savings VALUES (7);"
		account     = "INSERT INTO accounts VALUES (7)"
		readSavings = "SELECT balance FROM savings WHERE id = :id"
		setSavings  = "UPDATE savings SET balance = :balance WHERE id = :id"
	)
	claim, write := guideStatements(t)

	url := startPostgres(t)
	db := connect(t, url)
	a, b := connect(t, url), connect(t, url)
	stale, current := fencingTokens(t)
	_, err := db.Exec(t.Context(), `
		CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL DEFAULT 0, token bigint NOT NULL DEFAULT 0);
		CREATE TABLE savings (id int PRIMARY KEY, balance bigint NOT NULL DEFAULT 0)`)
	require.NoError(t, err)

	for name, c := range map[string]struct {
		recipe
		setup string
		safe  bool
	}{
		"existing row":                       {recipe{claim, "", []string{write}}, account, true},
		"missing row":                        {recipe{claim, "", []string{write}}, "", true},
		"other row after the checked write":  {recipe{claim, readSavings, []string{write, setSavings}}, account, true},
		"other row before the checked write": {recipe{claim, readSavings, []string{setSavings, write}}, account, true},

		"no claim": {recipe{
			claim: "SELECT balance FROM accounts WHERE id = :id",
			write: []string{"UPDATE accounts SET balance = :balance, token = :token WHERE id = :id AND token <= :token"},
		}, account, false},
		"missing row created by the write": {recipe{
			claim: `WITH claimed AS (UPDATE accounts SET token = :token WHERE id = :id AND token <= :token RETURNING balance)
				SELECT balance FROM claimed UNION ALL SELECT 0 WHERE NOT EXISTS (SELECT FROM accounts WHERE id = :id)`,
			write: []string{`INSERT INTO accounts VALUES (:id, :balance, :token)
				ON CONFLICT (id) DO UPDATE SET balance = :balance, token = :token WHERE accounts.token <= :token`},
		}, "", false},
		"other row guarded by a subquery": {recipe{claim, readSavings, []string{
			setSavings + " AND EXISTS (SELECT FROM accounts WHERE id = :id AND token = :token)",
		}}, account, false},
	} {
		t.Run(name, func(t *testing.T) {
			var lost []string
			steps := len(new(deposit).steps(t.Context(), c.recipe))
			orders := interleavings(steps, steps)
			for _, order := range orders {
				_, err := db.Exec(t.Context(), reset+c.setup)
				require.NoError(t, err)

				first := &deposit{db: a, amount: 100, token: stale}
				second := &deposit{db: b, amount: 10, token: current}
				runInOrder(t, db, c.recipe, order, first, second)
				require.NotZero(t, second.accepted, "%s: the current holder was rejected", order)

				var balance int64
				query := cmp.Or(c.read, "SELECT balance FROM accounts WHERE id = :id")
				err = db.QueryRow(t.Context(), named(query), first.args()).Scan(&balance)
				require.NoError(t, err)
				if balance != first.accepted+second.accepted {
					lost = append(lost, order)
				}
			}

			t.Logf("%d of %d orders lose an update: %v", len(lost), len(orders), lost)
			require.Equal(t, c.safe, len(lost) == 0, "whether the recipe is safe")
		})
	}
}

// interleavings returns every order of a steps of holder A and b steps of holder B. A is the stale
// holder, which may be paused at any step, and B acquires the lock after A has lost it.
func interleavings(a, b int) (orders []string) {
	if a == 0 || b == 0 {
		return []string{strings.Repeat("A", a) + strings.Repeat("B", b)}
	}
	for _, rest := range interleavings(a-1, b) {
		orders = append(orders, "A"+rest)
	}
	for _, rest := range interleavings(a, b-1) {
		orders = append(orders, "B"+rest)
	}
	return orders
}

// runInOrder starts the steps of deposits A and B in the given order. A step that blocks on a row
// lock stays in flight while the other deposit continues.
func runInOrder(t *testing.T, db *pgx.Conn, r recipe, order string, deposits ...*deposit) {
	var holders sync.WaitGroup
	defer holders.Wait()

	var turns [2]chan struct{}
	var pending [2]atomic.Int64 // steps that have had their turn but haven't finished
	for i, d := range deposits {
		turns[i] = make(chan struct{}, len(order))
		defer close(turns[i])
		holders.Go(func() {
			for _, step := range d.steps(t.Context(), r) {
				<-turns[i]
				if !d.fenced {
					assert.NoError(t, step(), order)
				}
				pending[i].Add(-1)
			}
		})
	}

	// stopped reports whether deposit i is idle, and the other one is idle or blocked by it.
	stopped := func(i int) bool {
		if pending[i].Load() > 0 {
			return false
		}
		other := 1 - i
		return pending[other].Load() == 0 || isBlocked(t, db, deposits[other])
	}

	for _, holder := range order {
		i := holder - 'A'
		pending[i].Add(1)
		turns[i] <- struct{}{}
		for !stopped(0) && !stopped(1) {
			runtime.Gosched()
		}
	}
}

// isBlocked asks db whether a deposit is waiting for a lock in PostgreSQL.
func isBlocked(t *testing.T, db *pgx.Conn, d *deposit) (blocked bool) {
	const query = "SELECT cardinality(pg_blocking_pids($1)) > 0"
	err := db.QueryRow(t.Context(), query, d.db.PgConn().PID()).Scan(&blocked)
	require.NoError(t, err)
	return blocked
}

// A deposit is one holder's read-modify-write.
type deposit struct {
	db            *pgx.Conn
	amount, token int64

	tx       pgx.Tx // begun by write
	fenced   bool   // a statement affected no rows
	balance  int64  // as read
	accepted int64  // amount, once the transaction has committed
}

// steps returns the deposit's steps, between which its holder may be paused.
func (d *deposit) steps(ctx context.Context, r recipe) []func() error {
	claim := func() error { return d.read(ctx, r.claim) }
	read := func() error { return d.read(ctx, r.read) }
	write := func() error { return d.write(ctx, r.write) }
	commit := func() error { return d.commit(ctx) }

	if r.read == "" {
		return []func() error{claim, write, commit}
	}
	return []func() error{claim, read, write, commit}
}

// read runs a query that returns the balance, or no row to a stale holder.
func (d *deposit) read(ctx context.Context, query string) error {
	err := d.db.QueryRow(ctx, named(query), d.args()).Scan(&d.balance)
	d.fenced = errors.Is(err, pgx.ErrNoRows)
	if d.fenced {
		return nil
	}
	return err
}

// write runs the statements in a transaction, which it leaves open unless the holder is fenced.
func (d *deposit) write(ctx context.Context, statements []string) (err error) {
	d.tx, err = d.db.BeginTx(ctx, pgx.TxOptions{IsoLevel: pgx.ReadCommitted})
	if err != nil {
		d.fenced = true // there is nothing to commit
		return err
	}

	for _, statement := range statements {
		result, err := d.tx.Exec(ctx, named(statement), d.args())
		d.fenced = result.RowsAffected() == 0 // also after an error
		if d.fenced {
			return errors.Join(err, d.tx.Rollback(ctx))
		}
	}
	return nil
}

func (d *deposit) commit(ctx context.Context) error {
	d.accepted = d.amount
	return d.tx.Commit(ctx)
}

func (d *deposit) args() pgx.NamedArgs {
	return pgx.NamedArgs{"id": 7, "token": d.token, "balance": d.balance + d.amount}
}

// named converts the guide's placeholders to pgx's.
func named(statement string) string { return strings.ReplaceAll(statement, ":", "@") }

// guideStatements returns the statements in the guide's section on fencing.
func guideStatements(t *testing.T) (claim, write string) {
	guide, err := os.ReadFile(filepath.Join("..", "..", "docs", "guide.md"))
	require.NoError(t, err)

	sqlBlock := regexp.MustCompile("(?ms)^```text\n((?:INSERT|UPDATE|SELECT) .*?)^```$")
	blocks := sqlBlock.FindAllStringSubmatch(string(guide), -1)
	require.Len(t, blocks, 2)
	return blocks[0][1], blocks[1][1]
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

// startPostgres starts a server and returns its URL, or skips the test if PostgreSQL is not
// installed.
func startPostgres(t *testing.T) string {
	debian, _ := filepath.Glob("/usr/lib/postgresql/*/bin")
	path := append([]string{os.Getenv("PATH")}, debian...)
	t.Setenv("PATH", strings.Join(path, string(filepath.ListSeparator)))
	if !installed("postgres") || !installed("initdb") {
		t.Skip("PostgreSQL is not installed")
	}

	var s servers
	t.Cleanup(func() { require.NoError(t, s.stop()) })
	postgres, err := s.startPostgres(t.Context())
	require.NoError(t, err)
	return postgres.Addrs[0] + "?synchronous_commit=off"
}

func connect(t *testing.T, url string) *pgx.Conn {
	db, err := pgx.Connect(t.Context(), url)
	require.NoError(t, err)
	t.Cleanup(func() { db.PgConn().Conn().Close() })
	return db
}
