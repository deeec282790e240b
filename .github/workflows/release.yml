# Creates a release when a version is tagged, and attaches the CLI's packages to it.
name: Release

on:
  push:
    tags: ["v*"] # GitHub ignores a push of more than three tags

permissions: {}

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the binary gets its version from the tag
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version: 1.27.x
          check-latest: true
          cache: false # other workflows can write to the cache, so a release must not trust it
      - run: bash .ci/run packages
      - run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --prerelease=${{ contains(github.ref_name, '-') }} --notes "[Changes]($URL/CHANGELOG.md), [installation]($URL/docs/command.md#install)"
        env:
          GH_TOKEN: ${{ github.token }}
          URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}
