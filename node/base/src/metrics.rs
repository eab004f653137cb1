//! Counters, gauges and histograms of one node, in the form that Prometheus reads.
//!
//! Invariants: base units (seconds, bytes), `_total` on counters, and labels from fixed sets only,
//! so the number of series does not grow with topics, partitions or peers. Children are the
//! exception: each has four.

mod access;
mod audience;
mod children;
mod declare;
mod labels;
mod memory;
mod per_thread;
mod topics;
mod work;

pub use access::AccessMetrics;
pub use audience::Audience;
pub use children::ChildMetrics;
pub use labels::{
    Call, CallLabel, ConsumeLabel, ConsumeOutcome, DirectionLabel, FreezeLabel, MoveDirection,
    MoveFreezePhase, MoveLabel, MoveOutcome, PathLabel, ProduceLabel, ProduceOutcome, ShardLabel,
};
pub use topics::{PartitionDepth, TopicEventCounts, TopicMetrics};

use crate::disk_gate::DiskGate;
use crate::disk_watch::DiskWatch;
use audience::{TopicRegistries, new_registry, render_registry};
use declare::declare;
use narad_core::ids::NodeId;
use narad_core::moves::target::StuckReason;
use narad_wire::error::{ErrorCode, WireFault, code_name};
pub(crate) use per_thread::CallCounter;
use per_thread::CallDurations;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

declare! {
    /// All metrics of one node. Clones of a metric share its value.
    pub struct Metrics {
        /// 1, with the release that this node runs
        build_info: Family<[(&'static str, &'static str); 1], Gauge> = "build_info";
        /// When this process started, as a Unix time
        start_time_seconds: Gauge = "start_time" in Seconds;
        /// Completed data-plane calls, by outcome: ok or an error code
        pub calls: Family<CallLabel, CallCounter> = "calls";
        /// Answered calls to SQS, by action and by outcome: ok or an error's code
        pub sqs_calls: Family<[(&'static str, &'static str); 2], Counter> = "sqs_calls";
        /// Records produced through this node
        pub produced_records: Family<ProduceLabel, CallCounter> = "produced_records";
        /// Bytes of keys and values produced through this node, without what was refused
        pub produced_bytes: CallCounter = "produced" in Bytes;
        /// Time until a produce call is answered
        pub produce_seconds: CallDurations = "produce" in Seconds;
        /// Bytes of sealed segments that were checked for corruption in the background
        pub scrubbed_bytes: Counter = "scrubbed" in Bytes;
        /// Sealed segments found to be corrupt
        pub decayed_segments: Counter = "decayed_segments";
        /// Records routed to another partition because the first choice accepted no appends
        pub rerouted_records: Counter = "rerouted_records";
        /// Records delivered to consumers
        pub delivered_records: CallCounter = "delivered_records";
        /// Time until a consume call is answered, its wait for records included
        pub consume_seconds: Family<ConsumeLabel, CallDurations> = "consume" in Seconds;
        /// Records given back because they did not reach their consumer
        pub returned_records: Counter = "returned_records";
        /// Records acked
        pub acked_records: CallCounter = "acked_records";
        /// Deliveries that their consumers have postponed
        pub postponed_records: Counter = "postponed_records";
        /// Records that their consumers have rejected
        pub rejected_records: Counter = "rejected_records";
        /// Records that were cancelled by their dedup ids
        pub cancelled_records: Counter = "cancelled_records";
        /// Records with dedup ids that this node relayed to their owner on another node, waiting
        /// for its response
        pub relayed_records: Counter = "relayed_records";
        /// Age of a record, by its time, when it is delivered again
        pub redelivery_age_seconds: Histogram = "redelivery_age" in Seconds, long_durations();
        /// Deliveries of a record after the first
        pub redelivered_records: Counter = "redelivered_records";
        /// Leases that ran out without an ack, a nack or an extension
        pub expired_leases: Counter = "expired_leases";
        /// Waiting jobs that a later record of their key has replaced
        pub replaced_jobs: Counter = "replaced_jobs";
        /// Moves into this node that brought all leases, counts and delays along
        pub handovers_answered: Counter = "handovers_answered";
        /// Moves into this node after which records may be delivered again
        pub handovers_unanswered: Counter = "handovers_unanswered";
        /// Records skipped because their bytes are corrupt
        pub skipped_records: Counter = "skipped_records";
        /// Partitions whose frontier or delivery state has changed and is not on the disk yet
        pub unwritten_frontiers: Gauge = "unwritten_frontiers";
        /// Time from a change of a frontier or of delivery state until it is durable
        pub frontier_seconds: Histogram = "frontier" in Seconds, durations();
        /// Reads for consumers that the disk refused; each is tried again
        pub failed_reads: Counter = "failed_reads";
        /// Records that retention deleted before they were acked
        pub expired_records: Counter = "expired_records";
        /// Delayed records that a limit of bytes deleted before they were due
        pub expired_delayed_records: Counter = "expired_delayed_records";
        /// Bytes of compacted segments that were written
        pub compaction_written_bytes: Counter = "compaction_written_bytes";
        /// Bytes of acked records that compaction freed behind unfinished ones
        pub compaction_freed_bytes: Counter = "compaction_freed_bytes";
        /// Records that arrived late from an ingress WAL and were not deduplicated, for lack of
        /// memory for the ids
        pub unchecked_ids: Counter = "unchecked_dedup_ids";
        /// Records dispatched from the ingress WALs to their owners
        pub dispatched_records: Counter = "dispatched_records";
        /// Time from accepting a dispatched batch's oldest record until its owner has it
        pub dispatch_lag_seconds: Histogram = "dispatch_lag" in Seconds, long_durations();
        /// Records waiting in the ingress WALs
        pub undispatched_records: Gauge = "undispatched_records";
        /// Size of each shard's ingress WAL
        pub wal_bytes: Family<ShardLabel, Gauge> = "wal_bytes";
        /// Size that each shard's ingress WAL may reach
        pub wal_cap_bytes: Family<ShardLabel, Gauge> = "wal_cap_bytes";
        /// The most records that each shard's ingress WALs have lost with missing segment files
        pub wal_lost_records: Family<ShardLabel, Gauge> = "wal_lost_records";
        /// For how long the most overdue schedule has owed a job; only the leader reports it
        pub schedule_overdue_seconds: Gauge = "schedule_overdue" in Seconds;
        /// Runs of schedules that were missed or given up while this node led
        pub schedule_skipped_runs: Counter = "schedule_skipped_runs";
        /// Group commits
        pub commits: Counter = "commits";
        /// Time until an append is durable: its wait for the group commit, the write and the sync
        pub commit_seconds: CallDurations = "commit" in Seconds;
        /// Partitions open for appending
        pub open_partitions: Gauge = "open_partitions";
        /// Size of the partitions that this node owns
        pub load_bytes: Gauge = "load_bytes";
        /// Records appended to those partitions, on average over about five minutes
        pub load_records_per_second: Gauge<f64, AtomicU64> = "load_records_per_second";
        /// Bytes appended to those partitions, on average over about five minutes
        pub load_written_bytes_per_second: Gauge = "load_written_bytes_per_second";
        /// Owned partitions that cannot be opened, written or read
        pub failed_partitions: Gauge = "failed_partitions";
        /// 1 while retention by age is suspended because the clock has jumped
        pub clock_doubted: Gauge = "clock_doubted";
        /// Records that were damaged at the source of a move into this node
        pub arrived_damaged_records: Counter = "arrived_damaged_records";
        /// Client and peer connections open now
        pub connections: Gauge = "connections";
        /// Times that a connection moved to the shard of its topic, or back
        pub moved_connections: Counter = "moved_connections";
        /// Old partition copies from earlier epochs that are not deleted yet
        pub held_copies: Gauge = "held_copies";
        /// Free space of the data directory's file system
        pub disk_free_bytes: Gauge = "disk_free_bytes";
        /// Free and used space of the data directory's file system
        pub disk_size_bytes: Gauge = "disk_size_bytes";
        /// 1 while the disk ends no writes, so that the node is not ready and refuses produce
        pub disk_hung: Gauge = "disk_hung";
        /// 1 while produces wait long for the disk, or are refused because it cannot keep up
        pub disk_overloaded: Gauge = "disk_overloaded";
        /// Produce calls that wait for their turn at the disk
        pub waiting_produces: Gauge = "waiting_produces";
        /// Moves into and out of this node
        pub moves_running: Family<DirectionLabel, Gauge> = "moves_running";
        /// Moves into this node that make no progress, and moves out of it whose target is dead
        stuck_moves: Family<[(&'static str, &'static str); 1], Gauge> = "stuck_moves";
        /// At the leader, 1 for each draining node that cannot leave, with the reason
        stuck_drains: Family<[(&'static str, String); 2], Gauge> = "stuck_drains";
        /// Ended moves whose target was this node
        pub moves_ended: Family<MoveLabel, Counter> = "moves_ended";
        /// Moves that froze although the tail had stopped shrinking
        pub moves_not_converged: Counter = "moves_not_converged";
        /// Catch-up phases of moves in which this node routed new records to the topic's other
        /// partitions
        pub moves_steered: Counter = "moves_steered";
        /// Freezes whose tail this node has sent from its memory
        pub tails_from_memory: Counter = "tails_from_memory";
        /// Handoffs cancelled by this node because the freeze made no progress
        pub freezes_cancelled: Counter = "freezes_cancelled";
        /// Duration of a move, from Open until the new owner serves
        pub move_seconds: Histogram = "move" in Seconds, long_durations();
        /// Duration of a move's freeze, by phase and in total
        pub freeze_seconds: Family<FreezeLabel, Histogram> = "freeze" in Seconds, Family::new_with_constructor(durations);
        /// Time from the end of a move's freeze until the new owner has its leases, ids and keys
        pub move_ready_seconds: Histogram = "move_ready" in Seconds, durations();
        /// Bytes of records that new owners have read back for their dedup ids and keys
        pub move_reread_bytes: Counter = "move_reread" in Bytes;
        /// Bytes copied under one freeze
        pub freeze_bytes: Histogram = "freeze_read" in Bytes, sizes();
        /// Bytes of partition copies
        pub copied_bytes: Family<DirectionLabel, Counter> = "copied" in Bytes;
        /// Bytes of outgoing partition copies that were lent to the socket from this node's memory
        pub lent_bytes: Counter = "copy_lent" in Bytes;
        /// Segments of incoming copies that failed a check, so that their source read them again
        pub suspect_segments: Counter = "copy_suspect_segments";
        /// 1 for the way in which this node sends partition bytes: splice or read-send
        pub copy_path: Family<PathLabel, Gauge> = "copy_path";
        /// Partitions that this node owns
        pub owned_partitions: Gauge = "owned_partitions";
        /// 1 while this node leads
        pub leader: Gauge = "leader";
        /// Raft term
        pub term: Gauge = "term";
        /// Index of the last applied metadata entry
        pub applied_index: Gauge = "applied_index";
        /// Members that are alive
        pub members_alive: Gauge = "members_alive";
        /// Members that are dead
        pub members_dead: Gauge = "members_dead";
        /// 1 for each living peer that this node routes around, with the cause
        pub suspect_peers: Family<[(&'static str, String); 2], Gauge> = "suspect_peers";
        /// Heartbeats that no leader answered
        pub heartbeats_failed: Counter = "heartbeats_failed";
        /// Passes of the controller on this node
        pub controller_passes: Counter = "controller_passes";
        /// Rate limit on partition copies into this node, and on those out of it, fixed or
        /// adaptive; 0: none
        pub copy_limit: Gauge = "copy_limit_bytes_per_second";
        /// Passes of the controller on this node that its timer triggered, rather than an event
        pub controller_ticks: Counter = "controller_ticks";
        /// Moves started by the controller on this node
        pub planned_moves: Counter = "planned_moves";
    } and {
        registry: Registry,
        topic_registries: TopicRegistries,
        resolved: Resolved,
        pub work: work::WorkMetrics,
        pub memory: memory::MemoryMetrics,
        pub children: ChildMetrics,
        pub access: AccessMetrics,
        pub topics: TopicMetrics,
    }
}

/// Cached handles of the series that every call updates. A lookup in the metric family would lock
/// and hash each time.
#[derive(Default)]
struct Resolved {
    calls: [OnceLock<CallCounter>; Call::Append as usize + 1],
    produced: [OnceLock<CallCounter>; ProduceOutcome::Refused as usize + 1],
    consumed: [OnceLock<CallDurations>; ConsumeOutcome::Refused as usize + 1],
}

fn duration_bounds() -> impl Iterator<Item = f64> {
    exponential_buckets(
        per_thread::FIRST_BUCKET_UPPER_BOUND.as_secs_f64(),
        2.0,
        per_thread::HISTOGRAM_BOUND_COUNT as u16,
    )
}

fn durations() -> Histogram {
    Histogram::new(duration_bounds())
}

fn sizes() -> Histogram {
    // Histogram buckets from 4 KiB to 4 GiB, each four times the last.
    Histogram::new(exponential_buckets(4_096.0, 4.0, 11))
}

fn long_durations() -> Histogram {
    // Histogram buckets from 10 ms to about 5.8 h, each twice the last.
    Histogram::new(exponential_buckets(0.01, 2.0, 22))
}

impl Metrics {
    pub(crate) fn show_disk(&self, watch: &DiskWatch, gate: &DiskGate) {
        self.disk_overloaded.set(gate.is_overloaded().into());
        self.disk_hung.set(watch.is_hung().into());

        if let Some(space) = watch.space() {
            let size_bytes = space.free_bytes + space.used_bytes;
            self.disk_free_bytes.set(space.free_bytes as i64);
            self.disk_size_bytes.set(size_bytes as i64);
        }
    }

    pub(crate) fn show_suspects(&self, suspects: &narad_core::suspicion::Suspects) {
        self.suspect_peers.clear();

        for (peer, cause) in suspects.iter() {
            let labels = [("peer", peer.0.clone()), ("cause", cause.label().into())];
            self.suspect_peers.get_or_create(&labels).set(1);
        }
    }

    pub fn stuck_moves(&self, reason: StuckReason) -> Gauge {
        let labels = [("reason", reason.label())];
        self.stuck_moves.get_or_create_owned(&labels)
    }

    pub fn show_stuck_drains(&self, stuck: &[(NodeId, &'static str)]) {
        self.stuck_drains.clear();

        for (node, reason) in stuck {
            let labels = [("node", node.0.clone()), ("reason", (*reason).into())];
            self.stuck_drains.get_or_create(&labels).set(1);
        }
    }

    /// Creates and registers all metrics, at the start of the process.
    pub fn new() -> Self {
        let mut registry = new_registry();
        let made = Self::default();
        made.register(&mut registry);
        made.children.register(&mut registry);
        made.memory.register(&mut registry);
        made.access.register(&mut registry);
        made.work.register(&mut registry);

        let mut topic_registries = TopicRegistries::default();
        made.topics.register_series(&mut topic_registries);
        made.children.register_series(&mut topic_registries);

        for reason in StuckReason::ALL {
            made.stuck_moves(reason).set(0);
        }

        let version = [("version", env!("CARGO_PKG_VERSION"))];
        made.build_info.get_or_create(&version).set(1);
        let now_s = crate::clock::wall_ms().0 / 1_000;
        made.start_time_seconds.set(now_s as i64);
        Self {
            registry,
            topic_registries,
            ..made
        }
    }

    /// Counts a completed call by its outcome.
    pub fn count_call<T>(&self, call: Call, answer: &Result<T, WireFault>) {
        let series = |code| {
            let outcome = code_name(code);
            self.calls.get_or_create_owned(&CallLabel { call, outcome })
        };
        match answer {
            Ok(_) => self.resolved.calls[call as usize]
                .get_or_init(|| series(ErrorCode::Ok))
                .inc_by(1),
            Err(fault) => series(fault.code).inc_by(1),
        }
    }

    pub fn count_produced(&self, outcome: ProduceOutcome, records: u64) {
        let series = || {
            self.produced_records
                .get_or_create_owned(&ProduceLabel { outcome })
        };
        self.resolved.produced[outcome as usize]
            .get_or_init(series)
            .inc_by(records);
    }

    pub fn observe_consume_latency(&self, outcome: ConsumeOutcome, time: std::time::Duration) {
        let series = || {
            self.consume_seconds
                .get_or_create_owned(&ConsumeLabel { outcome })
        };
        self.resolved.consumed[outcome as usize]
            .get_or_init(series)
            .observe(time);
    }

    /// Sets the metric that shows whether this node sends segments with `splice` or with read and
    /// send.
    pub fn set_segment_send_method(&self, path: &'static str) {
        self.copy_path.get_or_create(&PathLabel { path }).set(1);
    }

    /// Renders the metrics that a scraper may see, in the OpenMetrics text format.
    pub fn render(&self, audience: Audience<'_>, withheld_count: usize) -> String {
        let mut text = crate::failpoint::live_allocation_samples();
        text += &render_registry(&self.registry);
        text += &self.topic_registries.render(audience, withheld_count);
        prometheus_client::encoding::text::encode_eof(&mut text)
            .expect("writing to a string succeeds");
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_carry_base_units_and_totals() {
        let metrics = Metrics::new();
        metrics
            .produced_records
            .get_or_create(&ProduceLabel {
                outcome: ProduceOutcome::Committed,
            })
            .inc_by(3);
        metrics
            .freeze_seconds
            .get_or_create(&FreezeLabel {
                part: MoveFreezePhase::Whole,
            })
            .observe(0.004);
        metrics.count_call(Call::Produce, &Ok(()));
        let busy = WireFault::new(ErrorCode::Busy, "full");
        metrics.count_call(Call::Produce, &Err::<(), _>(busy));

        let text = metrics.render(Audience::AllTopics, 0);
        for outcome in ["ok", "busy"] {
            let line = format!(r#"narad_calls_total{{call="Produce",outcome="{outcome}"}} 1"#);
            assert!(text.contains(&line), "{text}");
        }
        assert!(
            text.contains("narad_produced_records_total{outcome=\"Committed\"} 3"),
            "{text}"
        );
        assert!(text.contains("narad_produced_bytes_total 0"), "{text}");
        assert!(
            text.contains("narad_freeze_seconds_count{part=\"Whole\"} 1"),
            "{text}"
        );
    }

    #[test]
    fn every_executor_may_count() {
        fn shared<T: Send + Sync>() {}
        shared::<Metrics>();
    }
}
