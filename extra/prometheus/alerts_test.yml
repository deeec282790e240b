# Run with: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: every alert fires when a client degrades after a healthy hour
    interval: 15s
    input_series:
      - {series: 'locker_healthy{client="shop"}', values: 1x239 0x80}
      - {series: 'locker_events_total{client="shop", event="lost", lock="orders"}', values: 0x239 1+1x80}
      - {series: 'locker_events_total{client="shop", event="released", lock="orders"}', values: 0+1x320}
      - {series: 'locker_remaining_seconds{client="shop"}', values: 13.4x119 8.6x119 5x80}
      - {series: 'locker_renewal_delay_seconds{client="shop"}', values: 0.9x239 2x80}
      - {series: 'locker_requests_total{client="shop"}', values: 0+10x320}
      - {series: 'locker_hedges_total{client="shop"}', values: 0x239 2+2x80}
      - {series: 'locker_streams_moved_total{client="shop"}', values: 0x119 1x119 2+1x80}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 59m45s}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 60m30s
        exp_samples:
          - {labels: '{alertname="LockerLocksLost"}', value: 1}
          - {labels: '{alertname="LockerRenewalsFail"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 75m
        exp_samples:
          - {labels: '{alertname="LockerCannotLock"}', value: 1}
          - {labels: '{alertname="LockerLocksLost"}', value: 1}
          - {labels: '{alertname="LockerRenewalsFail"}', value: 1}
          - {labels: '{alertname="LockerRenewalsSlow"}', value: 1}
          - {labels: '{alertname="LockerRequestsRepeated"}', value: 1}
          - {labels: '{alertname="LockerStreamsMove"}', value: 1}

  - name: deploying a shorter TTL fires no alert, but a lock lost before the first scrape does
    interval: 15s
    input_series:
      - {series: 'locker_healthy{client="shop"}', values: 1x320}
      - {series: 'locker_remaining_seconds{client="shop"}', values: 54x239 13.4x80}
      - {series: 'locker_renewal_delay_seconds{client="shop"}', values: 0.9x320}
      - {series: 'locker_events_total{client="billing", event="lost", lock="orders"}', values: _x239 1x80}
    promql_expr_test:
      - expr: count by (client, alertname) (ALERTS{alertstate="firing"})
        eval_time: 60m15s
        exp_samples:
          - {labels: '{client="billing", alertname="LockerLocksLost"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 66m}
