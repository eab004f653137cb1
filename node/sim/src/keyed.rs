//! A partition whose owner indexes its whole log, with its journal and a move's target. The models
//! of [replacing](crate::replacing), [fairness](crate::fairness) and the
//! [purge of a key](crate::purging_keys) add their producers and checks.
//!
//! Invariants: it follows `node/shard/src/deliver/reading_ahead.rs` and `moves/standby.rs`; an
//! owner knows keys only from the summaries in `log`.

use narad_core::ids::{MonoMs, Nonce, Offset, WallMs};
use narad_core::leases::LeaseUpdateReceiver::{Journal, Target};
use narad_core::leases::{
    ClockSnapshot, DeliveryPolicy, KeySummary, LeaseTable, LeaseTableUpdate, PreparedKeys, Settle,
};

/// Each tick ends all leases, and lets a delay pass.
pub(crate) const TICK_MS: u64 = 60_000;
const VISIBILITY_MS: u64 = 1_000;

/// A lease as its consumer knows it.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Lease {
    pub(crate) offset: Offset,
    pub(crate) deliveries: u32,
    nonce: Nonce,
    /// It has neither expired nor been forgotten by a crash.
    pub(crate) is_valid: bool,
}

/// What can happen to a partition, apart from produces and consumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Event {
    /// The owner's task takes one step.
    Index,
    Tick,
    Save,
    Crash,
    /// The target gets the lease table's changes.
    Follow,
    /// The target gets the summaries of the records that it lacks.
    Summarise,
    Move,
}

/// How often each event may happen in the models with a crash, and in those with a move.
pub(crate) const SCENARIOS: [&[Event]; 2] = [
    &[Event::Index, Event::Tick, Event::Save, Event::Crash],
    &[Event::Tick, Event::Follow, Event::Summarise, Event::Move],
];

#[derive(Clone, Debug, Hash)]
pub(crate) struct KeyedPartition {
    pub(crate) log: Vec<KeySummary>,
    pub(crate) table: LeaseTable,
    pub(crate) standby: Option<LeaseTable>,
    pub(crate) leases: Vec<Lease>,
    pub(crate) now_ms: u64,
    /// The events that can still happen, each once.
    pub(crate) events: Vec<Event>,
    /// Only a mutation turns this off.
    pub(crate) reads_job_keys: bool,
    prepared: PreparedKeys,
    has_moved: bool,
    /// The whole table as it was last saved, and when.
    saved: Option<(LeaseTableUpdate, u64)>,
}

fn new_table(policy: DeliveryPolicy, first_nonce: u64) -> LeaseTable {
    let mut table = LeaseTable::new(Offset(0), Nonce(first_nonce));
    table.set_policy(policy);
    table
}

impl KeyedPartition {
    pub(crate) fn new(policy: DeliveryPolicy, events: &[Event]) -> Self {
        Self {
            log: Vec::new(),
            table: new_table(policy, 0),
            standby: None,
            leases: Vec::new(),
            now_ms: TICK_MS,
            events: events.to_vec(),
            reads_job_keys: true,
            prepared: PreparedKeys::default(),
            has_moved: false,
            saved: None,
        }
    }

    pub(crate) const fn hwm(&self) -> Offset {
        Offset(self.log.len() as u64)
    }

    pub(crate) const fn now(&self) -> MonoMs {
        MonoMs(self.now_ms)
    }

    pub(crate) const fn clock(&self) -> ClockSnapshot {
        ClockSnapshot {
            mono: self.now(),
            wall: WallMs(self.now_ms),
            is_trusted: true,
        }
    }

    pub(crate) fn append(&mut self, summary: KeySummary) {
        self.log.push(summary);

        if let Some(due) = summary.due {
            let clock = self.clock();
            self.table
                .schedule_delayed_record(summary.offset, due, clock);
        }
    }

    /// Indexes one record and catches up. Returns whether that made progress.
    pub(crate) fn index(&mut self) -> bool {
        let clock = self.clock();
        let has_prepared =
            self.has_moved && self.prepared.index_at_owner(&mut self.table, clock, 1);

        let jobs = self.table.jobs_to_index(self.now(), 1);
        let job = jobs.map(|jobs| jobs.from).filter(|_| self.reads_job_keys);
        let next = job.or(self.table.next_key_index_offset(self.hwm(), 1));
        let to_read = next.filter(|_| !has_prepared);
        if let Some(offset) = to_read {
            self.table.index_record(self.log[offset.0 as usize], clock);
        }

        self.table.catch_up(self.now()) || has_prepared || to_read.is_some()
    }

    /// Leases the next record, as far as the index has come.
    pub(crate) fn lease(&mut self) -> Option<Lease> {
        let clock = self.clock();
        let reserved = self
            .table
            .reserve_for_delivery(clock.mono, self.hwm(), 1, true);
        let offset = reserved.first()?.from;

        let due = self.log[offset.0 as usize].due;
        if due.is_some_and(|due| self.table.defer_if_not_due(offset, due, clock)) {
            return self.lease();
        }

        let grant = self.table.grant(offset, clock.mono, VISIBILITY_MS)?;
        let lease = Lease {
            offset,
            deliveries: grant.deliveries,
            nonce: grant.nonce,
            is_valid: true,
        };
        self.leases.push(lease);
        Some(lease)
    }

    /// Returns the lease's offset if the owner has accepted the operation.
    pub(crate) fn settle(&mut self, index: usize, how: Settle) -> Option<Offset> {
        let lease = self.leases.remove(index);
        let settled = self
            .table
            .settle(lease.offset, lease.nonce, how, self.now());
        settled.ok().map(|()| lease.offset)
    }

    /// `summarise` is what a mover makes of a record.
    pub(crate) fn take(&mut self, event: Event, summarise: impl Fn(KeySummary) -> KeySummary) {
        self.events.retain(|other| *other != event);

        match event {
            Event::Index => drop(self.index()),
            Event::Tick => self.tick(),
            Event::Save => self.save(),
            Event::Crash => self.crash(),
            Event::Follow => self.follow(),
            Event::Summarise => {
                let summaries = Vec::from_iter(self.log.iter().copied().map(summarise));
                self.prepare(&summaries);
            }
            Event::Move => self.hand_over(),
        }

        self.table.check_invariants();
    }

    pub(crate) fn tick(&mut self) {
        self.now_ms += TICK_MS;
        self.table.expire(self.now());

        for lease in &mut self.leases {
            lease.is_valid = false;
        }
    }

    fn save(&mut self) {
        let mut copy = self.table.clone();
        copy.start_full_sync(Journal);
        self.saved = Some((copy.next_sync_update(Journal, self.now()), self.now_ms));
    }

    fn crash(&mut self) {
        self.table = new_table(self.table.policy(), 100);
        if let Some((update, saved_ms)) = self.saved.take() {
            let age_ms = self.now_ms - saved_ms;
            self.table
                .apply_sync_update(&update, self.hwm(), self.now(), age_ms);
        }
        self.events.retain(|event| *event != Event::Save);

        let restored = Vec::from_iter(self.table.list_leased_jobs(Offset(0), self.now()));
        for lease in &mut self.leases {
            lease.is_valid &= restored.iter().any(|job| job.offset == lease.offset);
        }
    }

    fn follow(&mut self) {
        let now = self.now();
        let standby = self.standby.get_or_insert_with(|| {
            self.table.start_full_sync(Target);
            new_table(self.table.policy(), 200)
        });

        let update = self.table.next_sync_update(Target, now);
        standby.apply_sync_update(&update, Offset(u64::MAX), now, 0);
    }

    fn prepare(&mut self, summaries: &[KeySummary]) {
        if self.standby.is_none() {
            self.follow();
        }

        let clock = self.clock();
        let standby = self.standby.as_mut().expect("it has just followed");
        self.prepared.add(summaries, standby);
        while self.prepared.index_on_standby(standby, clock, 1) {}
    }

    fn hand_over(&mut self) {
        if self.standby.is_none() {
            self.follow();
        }

        let mut standby = self.standby.take().expect("it has just followed");
        standby.suspend_until_handover(self.hwm());
        self.table.close();
        let update = self.table.next_sync_update(Target, self.now());
        standby.apply_handover_update(&update, self.now());

        self.table = standby;
        self.has_moved = true;
        self.events.retain(|event| *event == Event::Tick);
    }
}
