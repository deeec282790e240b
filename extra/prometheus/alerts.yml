# Prometheus alerting rules for locker. Add this file to rule_files in your Prometheus configuration.
groups:
  - name: locker
    rules:
      - alert: LockerCannotLock
        expr: locker_healthy == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Client {{ $labels.client }} on {{ $labels.instance }} cannot acquire locks.
          description: Check the health of the etcd members, active etcd alarms such as NOSPACE, and the etcd user's permissions.

      # increase() misses a lock that was lost before the counter was first scraped, so the second
      # line also matches a new series that is already above zero.
      - alert: LockerLocksLost
        expr: >-
          increase(locker_events_total{event="lost"}[5m]) > 0
          or locker_events_total{event="lost"} > 0 unless present_over_time(locker_events_total{event="lost"}[1h] offset 5m)
        labels:
          severity: critical
        annotations:
          summary: Client {{ $labels.client }} on {{ $labels.instance }} lost one or more locks.
          description: Work running under those locks was interrupted. See the service's log for the cause.

      # A client that still has a lease becomes unhealthy after half a TTL without a renewal.
      - alert: LockerRenewalsFail
        expr: locker_remaining_seconds > 0 and locker_healthy == 0
        labels:
          severity: critical
        annotations:
          summary: Client {{ $labels.client }} on {{ $labels.instance }} will lose its locks in {{ $value | humanizeDuration }}.
          description: Lease renewal is failing. Check the etcd members and the network between them and the client.

      # The TTL is not exported, so this approximates it with the peak of locker_remaining_seconds,
      # which is 90% of the TTL right after a renewal.
      - alert: LockerRenewalsSlow
        expr: locker_renewal_delay_seconds > 0.1 * max_over_time(locker_remaining_seconds[1h])
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Lease renewals for client {{ $labels.client }} on {{ $labels.instance }} are taking {{ $value | humanizeDuration }}.
          description: etcd or the network is slow. If the latency keeps growing, the client will lose its locks.

      - alert: LockerRequestsRepeated
        expr: rate(locker_hedges_total[5m]) > 0.1 * rate(locker_requests_total[5m])
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Client {{ $labels.client }} on {{ $labels.instance }} is resending more than 10% of its requests.
          description: etcd members keep failing or respond slowly, or etcd keeps electing new leaders.

      - alert: LockerStreamsMove
        expr: increase(locker_streams_moved_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Client {{ $labels.client }} on {{ $labels.instance }} keeps reconnecting its watch stream.
          description: An etcd member is unresponsive, or a load balancer is closing connections.
