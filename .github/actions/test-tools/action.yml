name: Test tools
description: Provides the shells and user namespaces without which some of the CLI's tests are skipped.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install -y --no-install-recommends zsh fish
        sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
        unshare --user --map-root-user --pid --fork --mount true # fails the job if that wasn't enough
