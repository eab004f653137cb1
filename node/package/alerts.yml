# Alert rules for Prometheus. A cluster is one job, whose name begins with "narad".
#
# A counter may first appear above zero, where increase() sees nothing. Rules for which one event matters
# therefore also ask whether the series is new.
groups:
  - name: narad
    rules:
      - alert: NaradClusterDown
        # The other critical rules need a node that answers, so they end when the last one stops.
        expr: max by (job) (up{job=~"narad.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node of {{ $labels.job }} answers Prometheus
          description: See systemctl status narad on the nodes, and the errors on the targets page.

      - alert: NaradNodeDown
        expr: up{job=~"narad.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}
          description: See systemctl status narad there, and the error on the targets page.

      - alert: NaradNodeRestarting
        # A node that dies before any scrape reaches it counts as down instead.
        expr: changes(narad_start_time_seconds[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has restarted at least {{ $value }} times in 15 minutes
          description: journalctl -u narad there says why it ends.

      - alert: NaradCrashLoop
        # A node that keeps coming back is never down or dead for long enough to page anybody.
        # The wait is as long as the warning's window, so that one burst of restarts ends first.
        expr: max without (alertname, alertstate, severity) (ALERTS{alertname="NaradNodeRestarting"})
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} keeps restarting
          description: journalctl -u narad there says why it ends.

      - alert: NaradMemberDead
        expr: max by (job) (narad_members_dead) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A member of {{ $labels.job }} is dead, and its partitions wait
          description: narad cluster members names it. Bring it back on its disk.

      - alert: NaradNoLeader
        expr: sum by (job) (narad_leader) != 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.job }} has no single leader
          description: Start the voters that are down, or repair the network between them.

      - alert: NaradPartitionFailed
        expr: narad_failed_partitions > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A partition on {{ $labels.instance }} cannot be opened, written or read
          description: The node's log names it and the cause, and so does /readyz to a caller who may see all topics.

      - alert: NaradDiskLow
        expr: narad_disk_free_bytes / narad_disk_size_bytes < 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left
          description: Free space, lower a retention or add a node.

      - alert: NaradDiskFull
        expr: narad_disk_free_bytes < 512 * 2^20
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is about to refuse records, or does already
          description: Appends stop at 256 MiB. Free space, lower a retention or add a node.

      - alert: NaradDiskHung
        expr: narad_disk_hung == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} ends no writes, so the node refuses records
          description: Look at the device and the kernel's log. The node goes on by itself when the disk does.

      - alert: NaradDiskOverloaded
        expr: narad_disk_overloaded == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: More records arrive at {{ $labels.instance }} than its disk can write
          description: Its producers wait or get busy. Add a node, or use a faster disk.

      - alert: NaradDiskSlow
        expr: rate(narad_commit_seconds_sum[5m]) / rate(narad_commit_seconds_count[5m]) > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: An append at {{ $labels.instance }} takes {{ $value | humanizeDuration }} on average
          description: Unless the disk is overloaded, look at the device, and drain the node if it is failing.

      - alert: NaradPeerSuspect
        expr: max without (cause) (max_over_time(narad_suspect_peers[30s])) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: New records at {{ $labels.instance }} go around {{ $labels.peer }}, which is not marked dead
          description: narad cluster members names the cause. Look at the network between the two, and at the peer's disk.

      - alert: NaradMoveStuck
        expr: max_over_time(narad_stuck_moves[30s]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A move at {{ $labels.instance }} makes no progress ({{ $labels.reason }})
          description: narad cluster moves names it and its last error. Fix the cause, or end it with narad cluster cancel-move.

      - alert: NaradDrainStuck
        # A new leader takes a moment to see the same, which must not restart the wait.
        expr: max by (job, node, reason) (max_over_time(narad_stuck_drains[1m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The drain of {{ $labels.node }} cannot finish ({{ $labels.reason }})
          description: narad cluster members says what holds it, and what to do.

      - alert: NaradRecordsDamaged
        expr: |
          sum by (job, instance) (
            increase(narad_decayed_segments_total[15m]) > 0
            or (narad_decayed_segments_total > 0 unless last_over_time(narad_decayed_segments_total[1h] offset 15m))
            or increase(narad_skipped_records_total[15m]) > 0
            or (narad_skipped_records_total > 0 unless last_over_time(narad_skipped_records_total[1h] offset 15m))
            or increase(narad_arrived_damaged_records_total[15m]) > 0
            or (narad_arrived_damaged_records_total > 0 unless last_over_time(narad_arrived_damaged_records_total[1h] offset 15m))
          )
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} has met damaged records
          description: Its log names them. Damage moves with its partition, so an earlier owner's disk may be at fault. See "Leaving a bad disk" in the handbook.

      - alert: NaradWalRecordsLost
        # The last value bridges a restart, which would otherwise end the alert and page again.
        expr: sum without (shard) (last_over_time(narad_wal_lost_records[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} has lost up to {{ $value | printf "%.0f" }} accepted records
          description: See "A WAL segment is missing" in recovery.md of the manual.

      - alert: NaradRecordsExpired
        expr: |
          sum by (job, instance) (
            increase(narad_expired_records_total[15m]) > 0
            or (narad_expired_records_total > 0 unless last_over_time(narad_expired_records_total[1h] offset 15m))
          )
        labels: {severity: warning}
        annotations:
          summary: Retention on {{ $labels.instance }} deleted records that nobody had acknowledged
          description: Add consumers or raise the retention.

      - alert: NaradRecordsUndispatched
        expr: narad_undispatched_records > 0 unless narad_undispatched_records <= increase(narad_dispatched_records_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Records accepted by {{ $labels.instance }} do not reach their owner
          description: Look for a dead member, a failed partition or a full disk.

      - alert: NaradWalFilling
        # Records for an absent owner are refused from three quarters on.
        expr: max without (shard) (narad_wal_bytes / narad_wal_cap_bytes) > 0.35
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: An ingress WAL of {{ $labels.instance }} is {{ $value | humanizePercentage }} full
          description: Bring back the owner that narad cluster members shows as away or full, or raise --wal-cap-bytes.

      - alert: NaradBacklogOld
        # The metric leaves dead-letter topics out.
        # One paused topic must not hide the rest of "(other)".
        expr: |
          max by (job, topic) (narad_topic_oldest_job_seconds) > 15 * 60
          unless on (job, topic) narad_topic_paused{topic!="(other)"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A record of {{ $labels.topic }} has been due for {{ $value | humanizeDuration }}
          description: Its consumers are away or too slow, or its max-rate is too low.

      - alert: NaradScheduleOverdue
        # Only the leader reports it, so the alert must not name an instance.
        expr: max by (job) (max_over_time(narad_schedule_overdue_seconds[1m])) > 5 * 60
        labels: {severity: warning}
        annotations:
          summary: A schedule has owed a job for {{ $value | humanizeDuration }}
          description: The leader's log names it, and narad schedule list says why.

      - alert: NaradScheduleRunSkipped
        # A node that starts after an outage skips its runs before it is first scraped.
        expr: |
          sum by (job) (
            (narad_schedule_skipped_runs_total > 0 and time() - narad_start_time_seconds < 3600)
            or increase(narad_schedule_skipped_runs_total[1h]) > 0
          )
        labels: {severity: warning}
        annotations:
          summary: A schedule has skipped a run in the last hour
          description: narad schedule list counts the skips, and the leader's log says why.

      - alert: NaradTopicPaused
        expr: max by (job, topic) (narad_topic_paused) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Topic {{ $labels.topic }} is still paused, and delivers nothing
          description: narad topic resume ends the pause.

      - alert: NaradSpacePinned
        expr: max by (job, topic, partition, offset) (narad_topic_pinned_bytes) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The unfinished record {{ $labels.offset }} of {{ $labels.topic }}/{{ $labels.partition }}
            keeps {{ $value | humanize1024 }}B of acked records on the disk
          description: >-
            See narad peek --in-flight and --delayed, or end it with
            narad topic discard {{ $labels.topic }} --partition {{ $labels.partition }} --offset {{ $labels.offset }}

      - alert: NaradJobStuck
        expr: max by (job, topic) (narad_topic_oldest_lease_seconds) > 60 * 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A record of {{ $labels.topic }} has been in flight for {{ $value | humanizeDuration }}
          description: Its worker keeps the lease and does not finish. narad topic consumers names both.

      - alert: NaradJobsFailing
        expr: |
          sum by (job, topic) (rate(narad_topic_failures_total[5m]))
          / sum by (job, topic) (rate(narad_topic_failures_total[5m]) + rate(narad_topic_acked_records_total[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the deliveries of {{ $labels.topic }} fail"
          description: narad peek {{ $labels.topic }} --delayed and the web page show why.

      - alert: NaradRetriesPileUp
        expr: |
          sum by (job, topic) (narad_topic_retry_records + narad_topic_spent_records) > 10 * 1000
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} records of {{ $labels.topic }} are delayed for a retry, or spent"
          description: What its workers depend on is down, or its dead-letter topic is missing.

      - alert: NaradDeadLetters
        expr: |
          sum by (job, topic) (
            increase(narad_topic_dead_letters_total[15m]) > 0
            or (narad_topic_dead_letters_total > 0 unless last_over_time(narad_topic_dead_letters_total[1h] offset 15m))
          )
        labels: {severity: warning}
        annotations:
          summary: Records of {{ $labels.topic }} went to its dead-letter topic
          description: Read them there with narad peek.

      - alert: NaradChildBehind
        expr: max by (job, child) (narad_fanout_lag_seconds) > 1 * 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Child {{ $labels.child }} is {{ $value | humanizeDuration }} behind its parent
          description: Its owners are away or too slow.

      - alert: NaradChildLostRecords
        expr: |
          sum by (job, child) (
            increase(narad_fanout_dropped_records_total[15m]) > 0
            or (narad_fanout_dropped_records_total > 0 unless last_over_time(narad_fanout_dropped_records_total[1h] offset 15m))
          )
        labels: {severity: critical}
        annotations:
          summary: Child {{ $labels.child }} has missed records of its parent
          description: Damage, or retention on a full disk, took them first.

      - alert: NaradRecordsRefused
        expr: rate(narad_produced_records_total{outcome="Refused"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} keeps refusing records
          description: Their producers are told why.

      - alert: NaradCallsRefused
        expr: sum by (job, instance, outcome) (rate(narad_calls_total{outcome=~"busy|tooLarge|unavailable"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} keeps answering {{ $labels.outcome }}
          description: Clients are held back or exceed a limit.

      - alert: NaradClockDoubted
        expr: narad_clock_doubted == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} has leapt, so nothing there is deleted for its age
          description: Correct the clock, or run narad cluster confirm-clock.

      - alert: NaradClockSkew
        expr: abs(narad_clock_skew_seconds) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} differs from the leader's
          description: Check the time service on both.

      - alert: NaradCertificateExpires
        expr: (narad_certificate_expiry_seconds > 0) - time() < 30 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }}, or an authority above it, has less than 30 days left
          description: narad cert list shows which. narad cert node --renew replaces a node's, narad cert ca --rotate the authority.

      - alert: NaradAccessDenied
        expr: sum by (job, reason) (rate(narad_denied_calls_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.job }} keeps denying calls ({{ $labels.reason }})
          description: The nodes' logs name the callers.

      - alert: NaradTopicsWithheld
        # A node that is starting may be unable to check a login.
        expr: max by (job) (narad_withheld_topics) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus may not see {{ $value }} topics of {{ $labels.job }}, so no alert can name them
          description: Give Prometheus a login, or on a node without logins the node's group. See "Logins" in monitoring.md of the manual.
