# All checks, also those that take hours. GitHub disables the schedule of a repository without a
# commit for 60 days, and with it the whole file. So the checks of changes are in ci.yml.
name: Weekly

on:
  schedule:
    - cron: "17 4 * * 1" # for new vulnerabilities, new seeds, the newest Go, and all versions of etcd
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  weekly:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/compat builds earlier versions
      - uses: actions/setup-go@v6
        with:
          go-version: 1.26.x
          check-latest: true
          cache-dependency-path: "**/*.sum"
      - run: bash .ci/run bench busy newest compat alerts controller packages versions everyday-full simulations delays explorations year campaign
