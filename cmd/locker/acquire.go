package main

import "github.com/PumpkinSeed/locker/cmd/locker/internal/run"

const acquireCommandExamples = `
( set -e
  token=$(locker acquire -ttl 2h -wait 30m deploy/web)
  trap 'locker release -force -token "$token" \
    -command-timeout 1m deploy/web' EXIT
  trap 'exit 1' HUP INT TERM
  ./deploy.sh
  locker extend -token "$token" \
    -command-timeout 1m deploy/web    # fails if the lock was lost
  smoke-test )`

var acquireCommand = command{
	name:     "acquire",
	synopsis: "-ttl TIME [-wait TIME | -try] [-value TEXT] NAME",
	summary:  "acquire a lock that stays held after locker exits",
	examples: acquireCommandExamples,
	description: `
Waits for the lock as locker run does, detaches it, and prints its fencing
token. The lock stays held until someone releases it or its TTL expires. Your
script is neither notified nor stopped when that happens, so prefer locker run
for work that fits in one command. While it waits, acquire reports its
progress on standard error. TIME is a duration such as 1m30s or 7d, or a
number of seconds. A -ttl of up to 24 could mean hours, so it needs a unit.

Locks are not reentrant: a locker run or acquire with the same NAME waits for
this lock, even in the script that holds it.

If acquire fails, is interrupted or cannot write the token, it releases the
lock and exits with an error. Save the token with a plain assignment, because
export token=$(...) and echo "$(...)" succeed even if acquire fails. Run
locker help for the exit statuses.`,
	setUp: func(in *invocation) func([]string) error {
		options := run.NewDetachOptions(in.ownFlags)
		return func(args []string) error {
			name, err := in.onlyName(args)
			if err != nil {
				return err
			}
			return run.Detach(in.Settings, *options, name)
		}
	},
}
