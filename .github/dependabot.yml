version: 2

updates:
  # Run bash .ci/update on such a pull request to bring the nested modules in line.
  - package-ecosystem: gomod
    directory: /
    schedule: { interval: weekly }
    groups:
      library: { patterns: ["*"] }

  - package-ecosystem: gomod
    directories: [/extra/*, /examples/*]
    schedule: { interval: monthly }
    groups:
      adapters: { patterns: ["*"] }

  - package-ecosystem: gomod
    directories: [/tests, /tests/peers]
    schedule: { interval: weekly }
    groups:
      tests: { patterns: ["*"] }

  # These servers are pinned: 3.4 gets no more releases, and 3.5.7 is the oldest supported 3.5.
  - package-ecosystem: gomod
    directories: [/tests/versions/etcd34, /tests/versions/etcd357]
    schedule: { interval: monthly }
    open-pull-requests-limit: 0

  # These servers get only patch releases.
  - package-ecosystem: gomod
    directories: [/tests/versions/etcd35, /tests/versions/etcd36]
    schedule: { interval: monthly }
    ignore:
      - dependency-name: "go.etcd.io/*"
        update-types: ["version-update:semver-major", "version-update:semver-minor"]
    groups:
      servers: { patterns: ["*"] }

  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: monthly }
