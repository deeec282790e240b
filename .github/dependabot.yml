version: 2

updates:
  # The library asks for the lowest versions that will do, so that no service is moved to others: security updates alone.
  - package-ecosystem: gomod
    directory: /
    schedule: { interval: weekly }
    open-pull-requests-limit: 0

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

  # The older servers stay at their minor version. 3.4 gets no more releases, and 3.5.7 is the
  # oldest supported 3.5.
  - package-ecosystem: gomod
    directories: [/tests/versions/etcd34, /tests/versions/etcd357]
    schedule: { interval: monthly }
    open-pull-requests-limit: 0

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
