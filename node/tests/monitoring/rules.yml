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
  - name: one shard's ingress WAL is told long before it is full, and a burst is not
    interval: 1m
    input_series:
      - {series: 'narad_wal_cap_bytes{shard="0"}', values: 1000x30}
      - {series: 'narad_wal_cap_bytes{shard="1"}', values: 1000x30}
      - {series: 'narad_wal_bytes{shard="0"}', values: 0 600 0x28}
      - {series: 'narad_wal_bytes{shard="1"}', values: 0+20x30}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[15m])', eval_time: 15m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 21m, exp_samples: [{value: 1}]}
  - name: a disk is low before it is full
    interval: 1m
    input_series:
      - {series: narad_disk_size_bytes, values: 100e9x60}
      - {series: narad_disk_free_bytes, values: 21e9x19 19e9x19 3e8x19}
    promql_expr_test:
      - {expr: count(ALERTS), eval_time: 15m, exp_samples: []}
      - {expr: count(ALERTS), eval_time: 35m, exp_samples: [{value: 1}]}
      - {expr: count(ALERTS), eval_time: 55m, exp_samples: [{value: 2}]}
  - name: a record that keeps space is named, unless it is done in time
    interval: 1m
    input_series:
      - {series: 'narad_topic_pinned_bytes{job="narad",topic="t",partition="2",offset="5"}', values: 1073741824x9 stale}
      - {series: 'narad_topic_pinned_bytes{job="narad",topic="t",partition="2",offset="77"}', values: _x10 1073741824x30}
    alert_rule_test:
      - {alertname: NaradSpacePinned, eval_time: 20m, exp_alerts: []}
      - alertname: NaradSpacePinned
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: narad, topic: t, partition: "2", offset: "77", severity: warning}
            exp_annotations:
              summary: The unfinished record 77 of t/2 keeps 1GiB of acked records on the disk
              description: See narad peek --in-flight and --delayed, or end it with narad topic discard t --partition 2 --offset 77
  - name: a pause is not blamed on consumers, hides no other topic, and is told when it lasts
    interval: 1m
    input_series:
      - {series: 'narad_topic_oldest_waiting_seconds{job="narad",topic="t"}', values: 1000x90}
      - {series: 'narad_topic_paused{job="narad",topic="t"}', values: 1x70 0x19}
      - {series: 'narad_topic_oldest_waiting_seconds{job="narad",topic="(other)"}', values: 1000x90}
      - {series: 'narad_topic_paused{job="narad",topic="(other)"}', values: 1x90}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing",topic="t"})', eval_time: 30m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing",topic="(other)",alertname="NaradBacklogOld"})', eval_time: 30m, exp_samples: [{value: 1}]}
      - {expr: 'count(ALERTS{alertstate="firing",topic="t",alertname="NaradTopicPaused"})', eval_time: 65m, exp_samples: [{value: 1}]}
      - {expr: 'count(ALERTS{alertstate="firing",topic="t",alertname="NaradBacklogOld"})', eval_time: 85m, exp_samples: [{value: 1}]}
  - name: dead letters are no backlog, hide none, and an older node's backlog still counts
    interval: 1m
    input_series:
      - {series: 'narad_topic_oldest_waiting_seconds{job="narad",instance="a",topic="dead"}', values: 9000x30}
      - {series: 'narad_topic_oldest_job_seconds{job="narad",instance="a",topic="dead"}', values: 0x30}
      - {series: 'narad_topic_oldest_waiting_seconds{job="narad",instance="a",topic="(other)"}', values: 9000x30}
      - {series: 'narad_topic_oldest_job_seconds{job="narad",instance="a",topic="(other)"}', values: 1000x30}
      - {series: 'narad_topic_oldest_job_seconds{job="narad",instance="a",topic="t"}', values: 0x30}
      - {series: 'narad_topic_oldest_waiting_seconds{job="narad",instance="old",topic="t"}', values: 1000x30}
    promql_expr_test:
      - expr: count by (topic) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{topic="(other)"}', value: 1}, {labels: '{topic="t"}', value: 1}]
  - name: failures are told when they last and are many, counted over all nodes
    interval: 1m
    input_series:
      - {series: 'narad_topic_failures_total{job="narad",instance="a",topic="broken"}', values: 0+30x30}
      - {series: 'narad_topic_acked_records_total{job="narad",instance="a",topic="broken"}', values: 0+90x30}
      - {series: 'narad_topic_failures_total{job="narad",instance="a",topic="few"}', values: 0+30x30}
      - {series: 'narad_topic_acked_records_total{job="narad",instance="a",topic="few"}', values: 0+90x30}
      - {series: 'narad_topic_failures_total{job="narad",instance="b",topic="few"}', values: 0x30}
      - {series: 'narad_topic_acked_records_total{job="narad",instance="b",topic="few"}', values: 0+900x30}
      - {series: 'narad_topic_failures_total{job="narad",instance="a",topic="once"}', values: 0x8 500x21}
      - {series: 'narad_topic_acked_records_total{job="narad",instance="a",topic="once"}', values: 0x30}
    alert_rule_test:
      - {alertname: NaradJobsFailing, eval_time: 10m, exp_alerts: []}
      - alertname: NaradJobsFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: narad, topic: broken, severity: warning}
            exp_annotations:
              summary: 25% of the deliveries of broken fail
              description: narad peek broken --delayed and the web page show why.
