//! The key index of a standby table, against one that is built after the handover.

use super::*;
use crate::testing::Rng;

const START: WallMs = WallMs(1_000_000);

fn clock(now: u64) -> ClockSnapshot {
    ClockSnapshot {
        mono: MonoMs(now),
        wall: WallMs(START.0 + now),
        is_trusted: true,
    }
}

fn blocked_count(t: &LeaseTable) -> u64 {
    let DeliveryOrder::Keyed(order) = &t.order else {
        panic!("the topic is not ordered");
    };
    order.blocked_count()
}

fn ordered(runs: bool) -> LeaseTable {
    let mut t = table();
    t.set_policy(DeliveryPolicy {
        ordered: true,
        runs,
        max_deliveries: Some(3),
        ..DeliveryPolicy::default()
    });
    t
}

fn summary(offset: u64, of: u64) -> KeySummary {
    KeySummary {
        offset: Offset(offset),
        key: key(of),
        due: None,
        arrival: Arrival::Stored(WallMs(0)),
    }
}

/// Indexes and schedules what is left, as an owner that reads its log does.
fn read_keys(t: &mut LeaseTable, log: &[KeySummary], now: u64) {
    for record in log {
        t.index_key(record.offset, record.key);
    }
    for record in log {
        if let Some(due) = record.due {
            t.schedule_delayed_record(record.offset, due, clock(now));
        }
    }
}

fn bounded() -> LeaseTable {
    let mut t = table();
    t.set_policy(DeliveryPolicy {
        key_max_leases: Some(2),
        ..DeliveryPolicy::default()
    });
    t
}

/// Reads what a fair topic's owner asks for.
fn fill_lines(t: &mut LeaseTable, log: &[KeySummary], now: u64) {
    let hwm = Offset(log.len() as u64);
    loop {
        let job = t.jobs_to_index(MonoMs(now), 1).map(|jobs| jobs.from);
        match job.or(t.next_key_index_offset(hwm, 1)) {
            Some(at) => t.index_record(log[at.0 as usize], clock(now)),
            None if t.catch_up(MonoMs(now)) => {}
            None => return,
        }
    }
}

/// A source with consumers, and two standbys that get the same updates. Only one gets summaries.
struct Move {
    rng: Rng,
    now: u64,
    log: Vec<KeySummary>,
    source: LeaseTable,
    leases: Vec<(Offset, Nonce)>,
    summarised: usize,
    keys: PreparedKeys,
    prepared: LeaseTable,
    unprepared: LeaseTable,
}

impl Move {
    fn new(seed: u64, mut source: LeaseTable, standby: LeaseTable) -> Self {
        source.start_full_sync(LeaseUpdateReceiver::Target);

        Self {
            rng: Rng::new(seed),
            now: 0,
            log: Vec::new(),
            source,
            leases: Vec::new(),
            summarised: 0,
            keys: PreparedKeys::default(),
            prepared: standby.clone(),
            unprepared: standby,
        }
    }

    fn step(&mut self) {
        self.source.check_invariants();
        self.prepared.check_invariants();

        match self.rng.below(12) {
            0..=2 => self.append(),
            3 | 4 => self.consume(),
            5 | 6 => self.settle(),
            7 => self.now += self.rng.below(60) as u64,
            8 => self.summarise(),
            9 => {
                let max = 1 + self.rng.below(6);
                self.keys
                    .index_on_standby(&mut self.prepared, clock(self.now), max);
            }
            10 if self.rng.chance(20) && !self.log.is_empty() => {
                let cancelled = self.rng.pick(&self.log).offset;
                self.source.mark_done(OffsetRange::single_offset(cancelled));
            }
            _ => drop(self.sync()),
        }
    }

    fn append(&mut self) {
        let mut record = summary(self.log.len() as u64, self.rng.below(4) as u64);
        if self.rng.chance(20) {
            let due = WallMs(clock(self.now).wall.0 + 500);
            record.due = Some(due);
            self.source
                .schedule_delayed_record(record.offset, due, clock(self.now));
        }
        self.log.push(record);
    }

    fn consume(&mut self) {
        let now = MonoMs(self.now);
        let hwm = Offset(self.log.len() as u64);
        if self.source.policy().takes_turns() {
            fill_lines(&mut self.source, &self.log, self.now);
        }
        while let Some(next) = self.source.next_key_index_offset(hwm, 2) {
            self.source.index_key(next, self.log[next.0 as usize].key);
        }

        let reserved = reserve_for(Purpose::SameKeyBatches, &mut self.source, now.0, hwm.0, 2);
        for offset in offsets(&reserved) {
            let due = self.log[offset.0 as usize].due;
            if due.is_some_and(|due| self.source.defer_if_not_due(offset, due, clock(self.now))) {
                continue;
            }
            let lease = self.source.grant(offset, now, VISIBLE);
            self.leases.extend(lease.map(|lease| (offset, lease.nonce)));
        }
    }

    fn settle(&mut self) {
        if self.leases.is_empty() {
            return;
        }

        let (offset, nonce) = self.leases.remove(self.rng.below(self.leases.len()));
        let how = *self.rng.pick(&[Settle::Ack, Settle::Ack, nack(30)]);
        // The lease may have expired.
        let _ = self.source.settle(offset, nonce, how, MonoMs(self.now));
    }

    fn summarise(&mut self) {
        if self.rng.chance(95) {
            self.keys.add(&self.log[self.summarised..], &self.prepared);
        }
        self.summarised = self.log.len();
    }

    /// Returns whether more is to come.
    fn sync(&mut self) -> bool {
        let now = MonoMs(self.now);
        let budget = 1 + self.rng.below(4);
        let update = self
            .source
            .next_sync_update_limited(LeaseUpdateReceiver::Target, now, budget);

        for standby in [&mut self.prepared, &mut self.unprepared] {
            standby.apply_sync_update(&update, END, now, 0);
        }
        update.more
    }
}

/// Everything that a table delivers until its log is worked off, round by round.
fn work_off(t: &mut LeaseTable, log: &[KeySummary], from_ms: u64) -> Vec<Vec<(Offset, u32)>> {
    let hwm = Offset(log.len() as u64);
    let mut rounds = Vec::new();

    for now in (from_ms..).step_by(50).take(log.len() + 20) {
        for spent in t.reserve_for_dead_letter(MonoMs(now), usize::MAX) {
            t.mark_done(spent);
        }

        let got = deliver(t, now, hwm.0, log.len());
        for (offset, lease) in &got {
            t.settle(*offset, lease.nonce, Settle::Ack, MonoMs(now))
                .unwrap();
        }
        rounds.push(Vec::from_iter(
            got.iter().map(|(at, lease)| (*at, lease.deliveries)),
        ));
    }
    rounds
}

#[test]
fn an_adopted_index_delivers_as_one_that_is_built_after_the_handover() {
    let mut adopted_count = 0;

    for seed in 0..600_u64 {
        // A topic may become a FIFO queue after its standby was made.
        let source = ordered(seed.is_multiple_of(3));
        let mut moving = Move::new(seed, source, ordered(seed.is_multiple_of(6)));
        (0..150).for_each(|_| moving.step());
        while moving.sync() {}

        let log = &moving.log;
        let now = moving.now;
        let mut adopted = moving.prepared;
        let mut rebuilt = moving.unprepared;
        adopted_count += u32::from(adopted.key_index_bytes() > 0);

        adopted.set_policy(moving.source.policy());
        rebuilt.set_policy(moving.source.policy());
        while moving.keys.index_at_owner(&mut adopted, clock(now), 3) {}
        read_keys(&mut adopted, log, now);
        read_keys(&mut rebuilt, log, now);

        assert_eq!(
            blocked_count(&adopted),
            blocked_count(&rebuilt),
            "seed {seed}"
        );
        assert_eq!(
            work_off(&mut adopted, log, now),
            work_off(&mut rebuilt, log, now),
            "seed {seed}"
        );
        assert_eq!(adopted.ack_frontier().0, log.len() as u64, "seed {seed}");
    }

    assert!(adopted_count > 300, "{adopted_count} standbys had an index");
}

#[test]
fn indexing_stops_at_an_unfinished_record_without_a_summary() {
    let mut t = ordered(false);
    let mut keys = PreparedKeys::default();
    keys.add(&[summary(0, 1), summary(2, 2), summary(4, 3)], &t);
    t.mark_done(run(1, 2));

    while keys.index_on_standby(&mut t, clock(0), 9) {}

    assert_eq!(t.next_key_index_offset(Offset(5), 9), Some(Offset(3)));
}

#[test]
fn a_truncation_drops_an_index_that_reaches_beyond_the_log() {
    let mut t = ordered(false);
    let mut keys = PreparedKeys::default();
    keys.add(&[summary(0, 1), summary(1, 2), summary(2, 2)], &t);
    keys.index_on_standby(&mut t, clock(0), 2);

    t.truncate_to(Offset(1));
    keys.truncate_to(Offset(1));

    // The new record at offset 1 has the key of the first one.
    read_keys(&mut t, &[summary(0, 1), summary(1, 1)], 0);
    assert_eq!(deliver(&mut t, 0, 2, 9).len(), 1);
    assert_eq!(keys.memory_bytes(), 0);
}

#[test]
fn a_standby_indexes_only_the_front_of_a_backlog_of_deliverable_records() {
    let mut t = ordered(false);
    let mut keys = PreparedKeys::default();
    keys.add(&Vec::from_iter((0..20_000).map(|n| summary(n, n))), &t);

    while keys.index_on_standby(&mut t, clock(0), 64) {}

    assert_eq!(t.indexed_end(), Offset(4 * LEASES_MAX as u64));
}

/// How many jobs of each key a fair table delivers at once.
fn deliveries_by_key(t: &mut LeaseTable, log: &[KeySummary], now: u64) -> Vec<Option<KeyHash>> {
    t.expire(MonoMs(now));
    fill_lines(t, log, now);
    let delivered = ask_until_empty(|_| deliver(t, now, log.len() as u64, log.len()));

    let mut keys = Vec::from_iter(delivered.iter().map(|(at, _)| log[at.0 as usize].key));
    keys.sort_unstable();
    keys
}

#[test]
fn adopted_lines_hold_the_same_jobs_and_leases_as_those_built_after_the_handover() {
    let mut adopted_count = 0;

    for seed in 0..600 {
        let mut moving = Move::new(seed, bounded(), bounded());
        (0..150).for_each(|_| moving.step());
        while moving.sync() {}

        let log = &moving.log;
        let mut tables = [moving.prepared, moving.unprepared];
        tables[0].truncate_to(Offset(log.len() as u64));
        adopted_count += u32::from(tables[0].key_index_bytes() > 0);

        let [adopted, rebuilt] = tables.each_mut().map(|t| {
            let keys = deliveries_by_key(t, log, moving.now);
            let indexed = t.largest_keys(usize::MAX).into_iter();
            let counts = indexed.map(|(key, _)| t.job_counts_of_key(key, MonoMs(0)).unwrap());
            let held_count: u64 = counts.map(|counts| counts.in_flight).sum();
            (keys, held_count, t.index_size().record_count)
        });
        assert_eq!(adopted, rebuilt, "seed {seed}");
    }

    assert!(adopted_count > 300, "{adopted_count} standbys had lines");
}

#[test]
fn a_truncation_drops_lines_that_reach_beyond_the_log() {
    let mut t = bounded();
    let mut keys = PreparedKeys::default();
    keys.add(&[summary(0, 1), summary(1, 1), summary(2, 1)], &t);
    keys.index_on_standby(&mut t, clock(0), 3);

    t.truncate_to(Offset(2));

    let log = [summary(0, 1), summary(1, 1), summary(2, 2)];
    assert_eq!(deliveries_by_key(&mut t, &log, 0).len(), 3);
}
