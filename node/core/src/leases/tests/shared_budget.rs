//! Plain, fair, ordered and replacing partitions that share one budget for delivery state. Whatever
//! their indexes hold, purges leave or moves bring, each can deliver a due job, and a bystander can
//! store ids and delays.

use super::keyed_log::KeyedLog;
use super::*;
use crate::budget::{
    DELAY_AND_DEDUP_MEMORY_PERCENT, DelayShortage, DeliveryBudget, DeliveryCharge, DeliveryUsage,
    FEW_KEYS, GapShortage, IndexRoom, MEMORY_PER_GAP_BYTES, TableMemory,
};
use crate::defaults::GAPS_MAX;
use crate::testing::Rng;
use alloc::vec;
use core::ops::Range;

const LIMIT_BYTES: u64 = 4_000_000;
/// A limit is checked before each read, so the last one passes it.
const BATCH_BYTES: u64 = 520_000;
const PRODUCE_RECORDS: usize = 200;
const SOON_MS: u64 = 20;
const DAY_MS: u64 = 86_400_000;
/// The keys of two floods.
const FLOODS: [u64; 2] = [u64::MAX - 2, u64::MAX - 3];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Plain,
    Fair,
    Bounded,
    Ordered,
    Replacing,
}

const KINDS: [Kind; 5] = [
    Kind::Plain,
    Kind::Fair,
    Kind::Bounded,
    Kind::Ordered,
    Kind::Replacing,
];

fn policy(kind: Kind) -> DeliveryPolicy {
    DeliveryPolicy {
        fair: kind == Kind::Fair,
        key_max_leases: (kind == Kind::Bounded).then_some(64),
        ordered: matches!(kind, Kind::Ordered | Kind::Replacing),
        replaces: kind == Kind::Replacing,
        ..DeliveryPolicy::default()
    }
}

/// Drives its partitions as `node/shard/src/deliver/reading_ahead.rs` does.
struct Node {
    logs: Vec<KeyedLog>,
    charges: Vec<DeliveryCharge>,
    last_key: u64,
}

impl Node {
    fn new(kinds: &[Kind]) -> Self {
        Self {
            logs: Vec::from_iter(kinds.iter().map(|kind| KeyedLog::new(policy(*kind)))),
            charges: vec![DeliveryCharge::default(); kinds.len()],
            last_key: 0,
        }
    }

    fn budget(&self) -> DeliveryBudget {
        let sum = |of: fn(DeliveryUsage) -> u64| self.charges.iter().map(|it| of(it.usage)).sum();
        let used = DeliveryUsage {
            total_bytes: sum(|usage| usage.total_bytes),
            index_bytes: sum(|usage| usage.index_bytes),
            read_ahead_bytes: sum(|usage| usage.read_ahead_bytes),
            gap_bytes: sum(|usage| usage.gap_bytes),
            overdraft_bytes: sum(|usage| usage.overdraft_bytes),
        };

        DeliveryBudget {
            limit_bytes: LIMIT_BYTES,
            used,
        }
    }

    fn charge(&mut self, at: usize) {
        let memory = self.logs[at].table.memory();
        self.charges[at] = self.budget().charge(&self.charges[at], memory);

        let allowance = self.budget().allowance(&self.charges[at]);
        self.logs[at].table.set_allowance(allowance);
    }

    /// The first charge of a partition that has opened.
    fn charge_arrival(&mut self, at: usize) {
        let memory = TableMemory {
            is_arriving: true,
            ..self.logs[at].table.memory()
        };
        self.charges[at] = self.budget().charge(&self.charges[at], memory);
    }

    fn delay_shortage(&self, at: usize) -> Option<DelayShortage> {
        self.budget().delay_shortage(&self.charges[at])
    }

    /// Whether a plain partition that runs one job may take more jobs, ids and delays.
    fn has_room_for_bystander(&self) -> bool {
        let memory = TableMemory {
            job_bytes: 256,
            ..TableMemory::default()
        };
        let budget = self.budget();
        let own = budget.charge(&DeliveryCharge::default(), memory);

        !budget.allowance(&own).is_out_of_memory
            && budget.has_room_for_jobs(&own, DELAY_AND_DEDUP_MEMORY_PERCENT)
            && budget.delay_shortage(&own).is_none()
    }

    fn offer(&mut self, at: usize, records: Range<u64>) {
        let log = &mut self.logs[at];
        let records = records.take_while(|offset| *offset < log.records.len() as u64);

        for offset in Vec::from_iter(records) {
            if !log.table.accepts_next_key() {
                break;
            }
            log.table
                .index_record(log.records[offset as usize], log.clock());
        }
        self.charge(at);
    }

    /// One step of indexing. Returns whether it made progress.
    fn index(&mut self, at: usize, wanted: usize) -> bool {
        self.charge(at);
        let now = MonoMs(self.logs[at].now_ms);

        let jobs = self.logs[at].table.jobs_to_index(now, wanted);
        if let Some(jobs) = jobs {
            self.offer(at, jobs.from.0..jobs.to.0);
        }

        let log = &self.logs[at];
        let first = log.table.next_key_index_offset(log.hwm(), wanted);
        if let Some(first) = first {
            self.offer(at, first.0..first.0 + log.table.key_batch_records() as u64);
        }

        self.logs[at].table.catch_up(now) || jobs.is_some() || first.is_some()
    }

    fn follow_log(&mut self, at: usize) {
        while self.logs[at].table.indexes_whole_log() && self.index(at, 0) {}
        self.charge(at);
    }

    fn new_keys(&mut self, count: usize) -> Vec<u64> {
        self.last_key += count as u64;
        Vec::from_iter(self.last_key - count as u64..self.last_key)
    }

    fn store(&mut self, at: usize, keys: &[u64], delay_ms: Option<u64>) {
        let log = &mut self.logs[at];
        for of in keys {
            log.append(*of, delay_ms.map(|delay_ms| log.now_ms + delay_ms), false);
        }
        self.follow_log(at);
    }

    /// Stores the records that are not refused.
    fn produce(&mut self, at: usize, keys: &[u64], delay_ms: Option<u64>) {
        for batch in keys.chunks(PRODUCE_RECORDS) {
            if delay_ms.is_none() || self.delay_shortage(at).is_none() {
                self.store(at, batch, delay_ms);
            }
        }
    }

    /// Leases some jobs, and ends their leases so. Returns their offsets.
    fn consume(&mut self, at: usize, how: Settle) -> Vec<u64> {
        loop {
            let has_indexed = self.index(at, 500);
            self.charge(at);

            let log = &mut self.logs[at];
            let job_count = log.table.tracked_job_count();
            let leased = log.lease(500);
            let has_deferred = log.table.tracked_job_count() > job_count;
            leased.iter().for_each(|offset| log.settle(*offset, how));
            self.charge(at);

            if !leased.is_empty() || !(has_indexed || has_deferred) {
                return leased;
            }
        }
    }

    /// Whether a new job of a new key runs, if workers finish all that they get.
    fn runs_new_job(&mut self, at: usize) -> bool {
        let offset = self.logs[at].hwm();
        let keys = self.new_keys(1);
        self.produce(at, &keys, None);

        while !self.consume(at, Settle::Ack).is_empty() {}
        self.logs[at].table.is_done(offset)
    }

    fn restart(&mut self) {
        self.charges.fill(DeliveryCharge::default());
        self.logs.iter_mut().for_each(KeyedLog::restart);
        (0..self.logs.len()).for_each(|at| self.charge_arrival(at));
        (0..self.logs.len()).for_each(|at| self.follow_log(at));
    }

    /// The partition arrives anew, with the summaries of all its records.
    fn move_in(&mut self, at: usize) {
        self.logs[at].restart();
        self.charges[at] = DeliveryCharge::default();
        self.charge_arrival(at);
        let mut prepared = PreparedKeys::default();
        prepared.add(&self.logs[at].records, &self.logs[at].table);

        for step in [PreparedKeys::index_on_standby, PreparedKeys::index_at_owner] {
            loop {
                self.charge(at);
                let log = &mut self.logs[at];
                let clock = log.clock();
                if !step(&mut prepared, &mut log.table, clock, 256) {
                    break;
                }
            }
        }
        self.follow_log(at);
    }

    /// Takes over the partitions of a node that is drained.
    fn inherit(&mut self, drained: Self) {
        self.last_key = self.last_key.max(drained.last_key);
        for log in drained.logs {
            self.logs.push(log);
            self.charges.push(DeliveryCharge::default());
            self.move_in(self.logs.len() - 1);
        }
    }

    /// Stores the records of both floods in turns.
    fn flood(&mut self, at: usize, count_each: usize) {
        self.store(at, &FLOODS.repeat(count_each), None);
    }

    /// Purges a key as `node/shard/src/partition/key_purge.rs` does.
    fn purge(&mut self, at: usize, of: u64) -> Result<(), GapShortage> {
        let hash = key(of).unwrap();
        let mut cursor = self.logs[at].hwm();

        loop {
            let log = &self.logs[at];
            let step = log
                .table
                .next_key_purge_step(hash, cursor, KEY_PURGE_STEP_RECORDS);
            let Some(mut step) = step else {
                return Ok(());
            };
            let has_key = |offset: &&Offset| log.records[offset.0 as usize].key == Some(hash);
            step.found.extend(step.unknown.iter().filter(has_key));

            let added_count = log.table.gaps_added_by(&step);
            if let Some(shortage) = self.budget().gap_shortage(&self.charges[at], added_count) {
                return Err(shortage);
            }
            self.logs[at].table.purge_found(&step).unwrap();
            self.charge(at);
            cursor = step.offsets.from;
        }
    }

    fn wait(&mut self, ms: u64) {
        self.logs.iter_mut().for_each(|log| log.now_ms += ms);
    }

    /// Whether the waiting jobs alone leave room. An ordered topic's count with their keys.
    fn are_jobs_few(&self) -> bool {
        let all = self.logs.iter().map(|log| log.table.memory());
        let bytes: u64 = all.map(|it| it.job_bytes + it.waiting_key_bytes).sum();
        bytes < LIMIT_BYTES / 100 * 65
    }

    fn gap_bytes(&self) -> u64 {
        self.budget().used.gap_bytes
    }

    fn index_percent(&self, of: fn(DeliveryUsage) -> u64) -> u64 {
        let few_bytes = self.logs.len() as u64 * 2 * FEW_KEYS as u64 * 500;
        let bytes = of(self.budget().used).saturating_sub(BATCH_BYTES + few_bytes);
        bytes * 100 / LIMIT_BYTES
    }
}

/// One random event. Keys are new or one busy key, so only a busy key's retry blocks other records.
fn disturb(node: &mut Node, rng: &mut Rng, has_busy_key: &mut [bool]) {
    let at = rng.below(node.logs.len());
    let count = *rng.pick(&[3, 300, 3_000, 8_000]);

    match rng.below(14) {
        0..=3 => {
            let keys = node.new_keys(count);
            let delay_ms = *rng.pick(&[None, None, Some(SOON_MS), Some(DAY_MS)]);
            node.produce(at, &keys, delay_ms);
        }
        4 => {
            has_busy_key[at] = true;
            node.produce(at, &vec![u64::MAX - 1; 2 * count], None);
        }
        5..=7 => {
            let how = *rng.pick(&[Settle::Ack, nack(0), nack(SOON_MS), nack(DAY_MS)]);
            (0..=count / 500).for_each(|_| _ = node.consume(at, how));
        }
        8 if !node.logs[at].table.policy().ordered => {
            let kind = *rng.pick(&KINDS[..3]);
            node.logs[at].table.set_policy(policy(kind));
            node.follow_log(at);
        }
        9 => node.restart(),
        10 => node.move_in(at),
        11 | 12 if node.logs[at].table.policy().needs_keys() => {
            has_busy_key[at] = true;
            node.flood(at, 3 * count);

            let bytes_before = node.gap_bytes();
            let _ = node.purge(at, *rng.pick(&FLOODS));
            assert!(node.gap_bytes() <= bytes_before.max(LIMIT_BYTES / 3));
        }
        _ => node.wait(SOON_MS),
    }

    node.logs[at].table.check_invariants();
}

#[test]
fn whatever_the_indexes_hold_due_jobs_run_and_other_topics_have_room() {
    let mut checked_count = 0;

    for seed in 0..24 {
        let mut rng = Rng::new(seed);
        let kinds = Vec::from_iter((0..2 + rng.below(5)).map(|_| *rng.pick(&KINDS)));
        let mut node = Node::new(&kinds);
        let mut has_busy_key = vec![false; kinds.len()];

        for _ in 0..30 {
            disturb(&mut node, &mut rng, &mut has_busy_key);
            assert!(node.index_percent(|it| it.read_ahead_bytes) <= 40, "{seed}");
            assert!(node.index_percent(|it| it.index_bytes) <= 100, "{seed}");
            if !node.are_jobs_few() {
                continue;
            }
            assert!(node.has_room_for_bystander(), "{seed}");

            // An ordered topic cannot pass more records of a blocked key than its index holds.
            let at = rng.below(kinds.len());
            let may_be_blocked = has_busy_key[at] && node.logs[at].table.policy().ordered;
            if !may_be_blocked && rng.chance(25) {
                assert!(node.runs_new_job(at), "{seed}: {:?}", kinds[at]);
                checked_count += 1;
            }
        }

        node.wait(DAY_MS);
        while (0..kinds.len()).any(|at| !node.consume(at, Settle::Ack).is_empty()) {}
        for log in &node.logs {
            assert_eq!(log.table.ack_frontier(), log.hwm(), "{seed}");
        }
        assert_eq!(node.budget().used, DeliveryUsage::default(), "{seed}");
    }

    assert!(checked_count > 60, "{checked_count}");
}

#[test]
fn many_partitions_read_no_more_than_a_quarter_ahead_after_a_restart() {
    for kind in [Kind::Fair, Kind::Replacing] {
        let mut node = Node::new(&[kind; 16]);
        for at in 0..16 {
            let keys = node.new_keys(1_200);
            node.produce(at, &keys, None);
        }

        node.restart();

        let used_bytes = node.budget().used.total_bytes;
        assert!(used_bytes < LIMIT_BYTES / 4 + BATCH_BYTES, "{kind:?}");
    }
}

#[test]
fn a_replacing_topic_refuses_the_reminders_whose_keys_would_not_fit() {
    let mut node = Node::new(&[Kind::Replacing]);
    let keys = node.new_keys(10_000);

    node.produce(0, &keys, Some(DAY_MS));

    assert_eq!(node.delay_shortage(0), Some(DelayShortage::Keys));
    assert!(node.has_room_for_bystander());
}

#[test]
fn every_reminder_that_was_admitted_can_be_replaced() {
    let mut node = Node::new(&[Kind::Replacing]);
    let keys = node.new_keys(10_000);
    node.produce(0, &keys, Some(DAY_MS));
    let admitted = &keys[..node.logs[0].records.len()];

    for batch in admitted.chunks(PRODUCE_RECORDS) {
        node.produce(0, batch, None);
        while !node.consume(0, Settle::Ack).is_empty() {}
    }

    assert_eq!(node.logs[0].table.replaced_count(), admitted.len() as u64);
}

#[test]
fn reminders_that_were_stored_without_room_for_their_keys_stop_nobody() {
    for kind in [Kind::Fair, Kind::Ordered, Kind::Replacing] {
        let mut node = Node::new(&[kind, Kind::Fair]);
        let keys = node.new_keys(40_000);
        node.store(0, &keys, Some(DAY_MS));
        node.restart();

        assert!(node.runs_new_job(0), "{kind:?}");
        assert!(node.runs_new_job(1), "{kind:?}");
        assert!(node.has_room_for_bystander(), "{kind:?}");
    }
}

#[test]
fn delayed_jobs_draw_no_backlog_into_a_full_index() {
    let mut node = Node::new(&[Kind::Ordered; 12]);
    for at in 0..12 {
        let keys = node.new_keys(4_000);
        node.produce(at, &keys[1..], None);
        node.produce(at, &keys[..1], Some(DAY_MS));
    }

    for at in 0..12 {
        while node.index(at, 1) {}
    }

    assert!(node.index_percent(|it| it.total_bytes) <= 100);
    assert!((0..12).all(|at| !node.consume(at, Settle::Ack).is_empty()));
}

#[test]
fn the_reminders_of_many_partitions_leave_room_for_other_topics() {
    let mut node = Node::new(&[Kind::Replacing; 64]);

    for at in (0..64).cycle().take(64 * 30) {
        let keys = node.new_keys(10);
        node.produce(at, &keys, Some(DAY_MS));
    }

    let used = node.budget().used;
    let job_bytes = used.total_bytes - used.index_bytes - used.overdraft_bytes;
    assert!(job_bytes < LIMIT_BYTES / 100 * 62, "{used:?}");
}

#[test]
fn a_reservation_gives_way_to_the_jobs_of_partitions_that_open_later() {
    let mut node = Node::new(&[Kind::Ordered; 3]);
    for at in 0..3 {
        let keys = node.new_keys(12_000);
        node.store(at, &keys, Some(DAY_MS));
    }

    (0..3).for_each(|at| node.charge(at));

    assert!(node.has_room_for_bystander());
}

#[test]
fn a_blocked_key_may_fill_most_of_the_share_and_stops_nobody() {
    let mut node = Node::new(&[Kind::Ordered, Kind::Fair]);
    node.produce(0, &[u64::MAX - 1], Some(DAY_MS));
    node.produce(0, &vec![u64::MAX - 1; 40_000], None);

    assert!(node.runs_new_job(0) && node.runs_new_job(1));
    assert!(node.has_room_for_bystander());
}

#[test]
fn the_gaps_of_all_purges_share_one_limit() {
    let mut node = Node::new(&[Kind::Fair; 6]);

    for at in 0..6 {
        node.flood(at, 20_000);
        let _ = node.purge(at, FLOODS[0]);
    }

    assert!((LIMIT_BYTES / 4..LIMIT_BYTES / 3).contains(&node.gap_bytes()));
}

#[test]
fn the_gaps_of_a_purge_leave_other_indexes_their_room() {
    let mut node = Node::new(&[Kind::Fair, Kind::Replacing]);
    node.flood(0, 40_000);

    assert_eq!(node.purge(0, FLOODS[0]), Err(GapShortage::Node));

    let allowance = node.budget().allowance(&node.charges[1]);
    assert_eq!(allowance.index_room, IndexRoom::Ample);
}

#[test]
fn a_purge_that_closes_gaps_goes_on_while_their_account_is_full() {
    let mut node = Node::new(&[Kind::Fair]);
    node.flood(0, 40_000);
    assert_eq!(node.purge(0, FLOODS[0]), Err(GapShortage::Node));

    assert_eq!(node.purge(0, FLOODS[1]), Ok(()));
}

#[test]
fn no_budget_lets_a_purge_leave_more_gaps_than_a_table_may_have() {
    let budget = DeliveryBudget {
        limit_bytes: 1 << 40,
        used: DeliveryUsage::default(),
    };
    let memory = TableMemory {
        gap_bytes: (GAPS_MAX as u64 - 1) * MEMORY_PER_GAP_BYTES,
        ..TableMemory::default()
    };
    let own = budget.charge(&DeliveryCharge::default(), memory);

    let shortages = [1, 2].map(|added_count| budget.gap_shortage(&own, added_count));

    assert_eq!(shortages, [None, Some(GapShortage::Partition)]);
}

/// A node whose partition holds all the reminders that it may take, or many retries.
fn node_with_waiting_jobs(kind: Kind, are_retries: bool) -> Node {
    let mut node = Node::new(&[kind]);
    let keys = node.new_keys(if are_retries { 7_000 } else { 50_000 });
    node.produce(0, &keys, (!are_retries).then_some(DAY_MS));

    while !node.consume(0, nack(DAY_MS)).is_empty() {}
    node
}

#[test]
fn whatever_a_drain_brings_due_jobs_run_and_other_topics_have_room() {
    for (kind, are_retries) in KINDS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut node = node_with_waiting_jobs(kind, are_retries);
        while node.budget().used.total_bytes < LIMIT_BYTES / 10 * 11 {
            node.inherit(node_with_waiting_jobs(kind, are_retries));
        }

        for _ in 0..2 {
            assert!(node.has_room_for_bystander(), "{kind:?} {are_retries}");
            let mut partitions = 0..node.logs.len();
            assert!(
                partitions.all(|at| node.runs_new_job(at)),
                "{kind:?} {are_retries}"
            );
            node.restart();
        }
    }
}

#[test]
fn a_partition_that_has_arrived_without_room_takes_no_more_reminders() {
    let mut node = node_with_waiting_jobs(Kind::Plain, false);

    node.inherit(node_with_waiting_jobs(Kind::Plain, false));

    assert_eq!(node.delay_shortage(1), Some(DelayShortage::Jobs));
}

#[test]
fn the_retries_of_a_partition_that_has_arrived_without_room_are_still_limited() {
    let mut node = node_with_waiting_jobs(Kind::Plain, false);
    node.inherit(node_with_waiting_jobs(Kind::Plain, false));
    let bytes_before = node.budget().used.total_bytes;
    let keys = node.new_keys(40_000);
    node.produce(1, &keys, None);

    while !node.consume(1, nack(DAY_MS)).is_empty() {}

    assert!(node.budget().used.total_bytes < bytes_before + LIMIT_BYTES / 10);
}

#[test]
fn an_overdraft_of_jobs_ends_when_the_node_has_room_for_them() {
    let mut node = node_with_waiting_jobs(Kind::Plain, false);
    node.inherit(node_with_waiting_jobs(Kind::Plain, false));
    let end = node.logs[0].hwm();
    node.logs[0].table.purge(end).unwrap();

    (0..2).for_each(|at| node.charge(at));

    assert_eq!(node.budget().used.overdraft_bytes, 0);
}
