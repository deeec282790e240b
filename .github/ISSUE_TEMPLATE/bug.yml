name: Bug report
description: The library or CLI doesn't behave as documented
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        If you found two clients holding the same lock, a secret in a log, or anything else that could be exploited, please
        report it privately as described in SECURITY.md. For known limitations, see docs/limits.md.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
      description: Tell us which call failed or which guarantee was violated, and include the full error message.
    validations: { required: true }
  - type: textarea
    id: how
    attributes:
      label: Steps to reproduce
      description: A small program or test is ideal. Otherwise, list the events in order, with timestamps.
    validations: { required: true }
  - type: textarea
    id: versions
    attributes:
      label: Versions and cluster setup
      description: >-
        List your versions of locker, Go, the etcd client (see go list -m all) and the etcd servers. Include the number of
        members, the round-trip time to them, your TTL and timeout, and whether TLS and authentication are enabled.
    validations: { required: true }
  - type: textarea
    id: log
    attributes:
      label: Logs
      description: >-
        Paste locker's log at the Debug level (for the CLI or a client without a logger, set LOCKER_DEBUG=1), and the etcd
        members' logs from around the same time. locker's log contains lock names, but no lock values or passwords.
      render: text
