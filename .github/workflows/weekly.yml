# Runs every check, including the long ones, to try fresh seeds and to catch new vulnerabilities and
# new releases of Go.
#
# GitHub disables a scheduled workflow after 60 days without repository activity. The checks for
# each change are therefore in a separate file, ci.yml.
name: Weekly

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  weekly:
    name: ${{ matrix.steps }}
    runs-on: ubuntu-24.04
    timeout-minutes: 210
    strategy:
      fail-fast: false
      matrix:
        steps:
          - bench busy peers
          - alerts controller packages
          - newest
          - repeat
          - compat
          - command-race
          - versions
          - everyday-full
          - simulations
          - delays
          - explorations
          - year
          - campaign
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # tests/compat builds earlier versions
      - uses: actions/setup-go@v7
        with:
          go-version: 1.27.x
          check-latest: true
          cache: false # leaves the repository's cache quota to ci.yml
      - uses: ./.github/actions/test-tools
      - run: bash .ci/run ${{ matrix.steps }}
