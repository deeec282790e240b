os: linux
dist: jammy
language: go
go: 1.27.x
services: docker
git:
  depth: false # tests/compat builds earlier versions
install: skip
script: bash .ci/run
