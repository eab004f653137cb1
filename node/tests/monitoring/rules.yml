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
      - {series: narad_topic_oldest_job_seconds, values: 800x30}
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
      - {series: 'narad_topic_oldest_job_seconds{job="narad",topic="t"}', values: 1000x90}
      - {series: 'narad_topic_paused{job="narad",topic="t"}', values: 1x70 0x19}
      - {series: 'narad_topic_oldest_job_seconds{job="narad",topic="(other)"}', values: 1000x90}
      - {series: 'narad_topic_paused{job="narad",topic="(other)"}', values: 1x90}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing",topic="t"})', eval_time: 30m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing",topic="(other)",alertname="NaradBacklogOld"})', eval_time: 30m, exp_samples: [{value: 1}]}
      - {expr: 'count(ALERTS{alertstate="firing",topic="t",alertname="NaradTopicPaused"})', eval_time: 65m, exp_samples: [{value: 1}]}
      - {expr: 'count(ALERTS{alertstate="firing",topic="t",alertname="NaradBacklogOld"})', eval_time: 85m, exp_samples: [{value: 1}]}
  - name: dead letters are no backlog, and hide none
    interval: 1m
    input_series:
      - {series: 'narad_topic_oldest_waiting_seconds{job="narad",instance="a",topic="dead"}', values: 9000x30}
      - {series: 'narad_topic_oldest_job_seconds{job="narad",instance="a",topic="dead"}', values: 0x30}
      - {series: 'narad_topic_oldest_waiting_seconds{job="narad",instance="a",topic="(other)"}', values: 9000x30}
      - {series: 'narad_topic_oldest_job_seconds{job="narad",instance="a",topic="(other)"}', values: 1000x30}
      - {series: 'narad_topic_oldest_job_seconds{job="narad",instance="a",topic="t"}', values: 0x30}
    promql_expr_test:
      - expr: count by (topic) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{topic="(other)"}', value: 1}]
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
  - name: an outage of one cluster stays critical after its last node has stopped answering
    interval: 1m
    input_series:
      - {series: 'up{job="narad",instance="a"}', values: 1x4 0x25 1x9}
      - {series: 'up{job="narad",instance="b"}', values: 1x9 0x30}
      - {series: 'narad_leader{job="narad",instance="b"}', values: 1x4 0x4 stale}
      - {series: 'up{job="narad-2",instance="c"}', values: 1x40}
    promql_expr_test:
      - expr: &paging count by (alertname, job) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 9m
        exp_samples: [{labels: '{alertname="NaradNoLeader",job="narad"}', value: 1}]
      - {expr: *paging, eval_time: 32m, exp_samples: []}
    alert_rule_test:
      - alertname: NaradClusterDown
        eval_time: 11m
        exp_alerts: &down
          - exp_labels: {job: narad, severity: critical}
            exp_annotations:
              summary: No node of narad answers Prometheus
              description: See systemctl status narad on the nodes, and the errors on the targets page.
      - {alertname: NaradClusterDown, eval_time: 30m, exp_alerts: *down}
  - name: a single node pages when it stops, and when it dies before its first scrape
    interval: 1m
    input_series:
      - {series: 'up{job="narad-stopped"}', values: 1x4 0x15}
      - {series: 'narad_leader{job="narad-stopped"}', values: 1x4 stale}
      - {series: 'up{job="narad-unseen"}', values: 0x20}
    promql_expr_test:
      - expr: *paging
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="NaradClusterDown",job="narad-stopped"}', value: 1}
          - {labels: '{alertname="NaradClusterDown",job="narad-unseen"}', value: 1}
  - name: a member that dies before any scrape pages as dead, while the others answer
    interval: 1m
    input_series:
      - {series: 'up{job="narad",instance="a"}', values: 1x10}
      - {series: 'up{job="narad",instance="b"}', values: 0x10}
      - {series: 'narad_members_dead{job="narad",instance="a"}', values: 1x10}
    promql_expr_test:
      - expr: *paging
        eval_time: 10m
        exp_samples: [{labels: '{alertname="NaradMemberDead",job="narad"}', value: 1}]
  - name: a crash loop warns and then pages, also if scrapes fail
    interval: 1m
    input_series:
      - {series: 'narad_start_time_seconds{job="narad",instance="quick"}', values: 0+60x30 1800x30}
      - series: narad_start_time_seconds{job="narad",instance="gaps"}
        values: 1 stale _ 2 stale _ 3 stale _ 4 stale _ 5 stale _ 6 stale _ 7 stale _ 8 stale _ 9 stale _ 10x30
    promql_expr_test:
      - {expr: count(ALERTS), eval_time: 3m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="NaradNodeRestarting",alertstate="firing"})', eval_time: 12m, exp_samples: [{value: 2}]}
      - expr: *paging
        eval_time: 28m
        exp_samples: [{labels: '{alertname="NaradCrashLoop",job="narad"}', value: 2}]
      - {expr: count(ALERTS), eval_time: 45m, exp_samples: []}
    alert_rule_test:
      - alertname: NaradNodeRestarting
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: narad, instance: quick, severity: warning}
            exp_annotations:
              summary: Node quick has restarted at least 4 times in 15 minutes
              description: journalctl -u narad there says why it ends.
      - alertname: NaradCrashLoop
        eval_time: 19m
        exp_alerts:
          - exp_labels: {job: narad, instance: quick, severity: critical}
            exp_annotations:
              summary: Node quick keeps restarting
              description: journalctl -u narad there says why it ends.
  - name: one burst of restarts warns once and pages nobody
    interval: 1m
    input_series:
      - {series: 'narad_start_time_seconds{job="narad"}', values: 1 2 3 4 5 6 7x40}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 6m, exp_samples: [{value: 1}]}
      - {expr: 'count_over_time(ALERTS{alertstate="firing",severity="critical"}[40m])', eval_time: 40m, exp_samples: []}
  - name: three rolling restarts in a row, for an upgrade, its way back and another try, wake nobody
    interval: 1m
    input_series:
      - {series: 'up{job="narad",instance="a"}', values: 1 0 1 1 1 0 1 1 1 0 1x20}
      - {series: 'up{job="narad",instance="b"}', values: 1 1 0 1 1 1 0 1 1 1 0 1x19}
      - {series: 'up{job="narad",instance="c"}', values: 1 1 1 0 1 1 1 0 1 1 1 0 1x18}
      - {series: 'narad_leader{job="narad",instance="a"}', values: 1 stale 0 0 1 stale 0 0 1 stale 0 0 1x18}
      - {series: 'narad_leader{job="narad",instance="b"}', values: 0 0 stale 0 0 0 stale 0 0 0 stale 0x19}
      - {series: 'narad_leader{job="narad",instance="c"}', values: 0 0 1 stale 0 0 1 stale 0 0 1 stale 0x18}
      - {series: 'narad_members_dead{job="narad",instance="a"}', values: 0 stale 1 1 0 stale 1 1 0 stale 1 1 0x18}
      - {series: 'narad_members_dead{job="narad",instance="b"}', values: 0 1 stale 1 0 1 stale 1 0 1 stale 1 0x18}
      - {series: 'narad_start_time_seconds{job="narad",instance="a"}', values: 1 stale 90 90 90 stale 330 330 330 stale 570x20}
      - {series: 'narad_start_time_seconds{job="narad",instance="b"}', values: 1 1 stale 150 150 150 stale 390 390 390 stale 630x19}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[30m])', eval_time: 30m, exp_samples: []}
  - name: lost records page without a break over a reboot, until the operator clears them
    interval: 1m
    input_series:
      - {series: 'narad_wal_lost_records{job="narad",instance="a",shard="0"}', values: 0x4 1234560x4 stale _x9 1234560x9 0x9}
      - {series: 'narad_wal_lost_records{job="narad",instance="a",shard="1"}', values: 0x4 7x4 stale _x9 7x9 0x9}
    promql_expr_test:
      - {expr: 'sum(count_over_time(ALERTS{alertstate="firing"}[40m]))', eval_time: 39m, exp_samples: [{value: 25}]}
    alert_rule_test:
      - alertname: NaradWalRecordsLost
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: narad, instance: a, severity: critical}
            exp_annotations:
              summary: Node a has lost up to 1234567 accepted records
              description: See "A WAL segment is missing" in recovery.md of the manual.
  - name: a skipped run warns for an hour, also if it came before the first scrape
    interval: 1m
    input_series:
      - {series: 'narad_schedule_skipped_runs_total{job="narad",instance="a"}', values: 1x99 2x100}
      - {series: 'narad_start_time_seconds{job="narad",instance="a"}', values: 0x200}
    alert_rule_test:
      - alertname: NaradScheduleRunSkipped
        eval_time: 5m
        exp_alerts: &skipped_run
          - exp_labels: {job: narad, severity: warning}
            exp_annotations:
              summary: A schedule has skipped a run in the last hour
              description: narad schedule list counts the skips, and the leader's log says why.
      - {alertname: NaradScheduleRunSkipped, eval_time: 90m}
      - {alertname: NaradScheduleRunSkipped, eval_time: 110m, exp_alerts: *skipped_run}
      - {alertname: NaradScheduleRunSkipped, eval_time: 170m}
  - name: an overdue schedule warns without a break over a change of the leader
    interval: 1m
    input_series:
      - {series: 'narad_schedule_overdue_seconds{job="narad",instance="a"}', values: 0+60x9 0x20}
      - {series: 'narad_schedule_overdue_seconds{job="narad",instance="b"}', values: 0x9 600+60x4 0x15}
    alert_rule_test:
      - {alertname: NaradScheduleOverdue, eval_time: 5m}
      - alertname: NaradScheduleOverdue
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: narad, severity: warning}
            exp_annotations:
              summary: A schedule has owed a job for 10m 0s
              description: The leader's log names it, and narad schedule list says why.
      - {alertname: NaradScheduleOverdue, eval_time: 20m}
