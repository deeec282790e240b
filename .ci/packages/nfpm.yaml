# Describes the deb, rpm and apk packages. The build script in this directory sets the variables.
name: locker
version: ${VERSION}
arch: ${ARCH}
description: |-
  run commands under distributed locks on etcd
  locker is like flock(1) for a cluster: it runs a job on only one host at a
  time, even through host crashes, network partitions and etcd member failures.
  It also shows who holds each lock, and checks when a job last succeeded.
homepage: https://github.com/PumpkinSeed/locker
maintainer: The locker authors <PumpkinSeed@users.noreply.github.com>
license: MIT
section: admin
rpm: { buildhost: reproducible }
contents:
  - { src: locker, dst: /usr/bin/ }
  - { src: locker.conf, dst: /etc/, type: config|noreplace }
  - { src: locker.1.gz, dst: /usr/share/man/man1/ }
  - { dst: /usr/share/doc/locker, type: dir }
  - { src: LICENSE, dst: /usr/share/doc/locker/copyright }
  - { src: lintian-overrides, dst: /usr/share/lintian/overrides/locker, packager: deb }
  - { src: changelog.gz, dst: /usr/share/doc/locker/, packager: deb }
  - { src: docs/*.md, dst: /usr/share/doc/locker/ }
  - { src: bash, dst: /usr/share/bash-completion/completions/locker }
  - { src: fish, dst: /usr/share/fish/vendor_completions.d/locker.fish }
  - { src: zsh, dst: /usr/share/zsh/vendor-completions/_locker, packager: deb }
  - { src: zsh, dst: /usr/share/zsh/site-functions/_locker, packager: rpm }
  - { src: zsh, dst: /usr/share/zsh/site-functions/_locker, packager: apk }
