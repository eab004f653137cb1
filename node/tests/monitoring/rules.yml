# The rules with their real times, where the run against nodes cannot tell.
rule_files: [../../package/alerts.yml]
tests:
  - name: a counter's first event fires, the alert ends, and a gap in the scrapes does not repeat it
    interval: 1m
    input_series:
      - {series: 'narad_topic_dead_letters_total{job="narad",topic="t"}', values: _x10 1x29 _x20 1x9 2x10}
    promql_expr_test:
      - {expr: count(ALERTS), eval_time: 11m, exp_samples: [{value: 1}]}
      - {expr: count(ALERTS), eval_time: 30m, exp_samples: []}
      - {expr: count(ALERTS), eval_time: 65m, exp_samples: []}
      - {expr: count(ALERTS), eval_time: 72m, exp_samples: [{value: 1}]}
  - name: a restart, an election, two clusters, a busy dispatch and a good certificate wake nobody
    interval: 1m
    input_series:
      - {series: 'up{job="narad"}', values: 1 0 1x30}
      - {series: 'up{job="other"}', values: 0x30}
      - {series: 'narad_leader{job="narad"}', values: 1 0 1x30}
      - {series: 'narad_leader{job="narad-2"}', values: 1x30}
      - {series: narad_undispatched_records, values: 5x30}
      - {series: narad_dispatched_records_total, values: 0+100x30}
      - {series: narad_topic_oldest_waiting_seconds, values: 800x30}
      - {series: narad_certificate_expiry_seconds, values: 3000000x30}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[30m])', eval_time: 30m, exp_samples: []}
  - name: a disk is low before it is full
    interval: 1m
    input_series:
      - {series: narad_disk_size_bytes, values: 100e9x60}
      - {series: narad_disk_free_bytes, values: 21e9x19 19e9x19 3e8x19}
    promql_expr_test:
      - {expr: count(ALERTS), eval_time: 15m, exp_samples: []}
      - {expr: count(ALERTS), eval_time: 35m, exp_samples: [{value: 1}]}
      - {expr: count(ALERTS), eval_time: 55m, exp_samples: [{value: 2}]}
