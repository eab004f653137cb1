//! A log with keys and its lease table, driven as an owner drives them.

use super::*;

/// The key of a record without one.
pub(super) const NO_KEY: u64 = u64::MAX;

pub(super) struct KeyedLog {
    pub(super) table: LeaseTable,
    pub(super) records: Vec<KeySummary>,
    pub(super) now_ms: u64,
    nonces: BTreeMap<u64, Nonce>,
}

impl KeyedLog {
    pub(super) fn new(policy: DeliveryPolicy) -> Self {
        let mut table = table();
        table.set_policy(policy);

        Self {
            table,
            records: Vec::new(),
            now_ms: 1,
            nonces: BTreeMap::new(),
        }
    }

    pub(super) fn hwm(&self) -> Offset {
        Offset(self.records.len() as u64)
    }

    pub(super) fn clock(&self) -> ClockSnapshot {
        ClockSnapshot {
            mono: MonoMs(self.now_ms),
            wall: WallMs(self.now_ms),
            is_trusted: true,
        }
    }

    /// Appends a record without indexing it, and returns its offset.
    pub(super) fn append(&mut self, of: u64, due_ms: Option<u64>, is_late: bool) -> u64 {
        let offset = self.hwm();
        self.records.push(KeySummary {
            offset,
            key: key(of).filter(|_| of != NO_KEY),
            due: due_ms.map(WallMs),
            arrival: match is_late {
                true => Arrival::Late,
                false => Arrival::Stored(WallMs(self.now_ms)),
            },
        });

        if let Some(due_ms) = due_ms {
            self.table
                .schedule_delayed_record(offset, WallMs(due_ms), self.clock());
        }
        offset.0
    }

    pub(super) fn add(&mut self, of: u64) -> u64 {
        let offset = self.append(of, None, false);
        self.index();
        offset
    }

    pub(super) fn add_due(&mut self, of: u64, due_ms: u64) -> u64 {
        let offset = self.append(of, Some(due_ms), false);
        self.index();
        offset
    }

    pub(super) fn index(&mut self) {
        loop {
            let jobs = self.table.jobs_to_index(MonoMs(self.now_ms), 1);
            let job = jobs.map(|jobs| jobs.from);
            match job.or(self.table.next_key_index_offset(self.hwm(), 1)) {
                Some(at) => self
                    .table
                    .index_record(self.records[at.0 as usize], self.clock()),
                None if self.table.catch_up(MonoMs(self.now_ms)) => {}
                None => return,
            }
        }
    }

    /// Leases without indexing first.
    pub(super) fn lease(&mut self, max: usize) -> Vec<u64> {
        let clock = self.clock();
        let reserved = self
            .table
            .reserve_for_delivery(clock.mono, self.hwm(), max, true);

        let mut leased = Vec::new();
        for offset in offsets(&reserved) {
            let due = self.records[offset.0 as usize].due;
            if !due.is_some_and(|due| self.table.defer_if_not_due(offset, due, clock)) {
                let grant = self.table.grant(offset, clock.mono, VISIBLE).unwrap();
                self.nonces.insert(offset.0, grant.nonce);
                leased.push(offset.0);
            }
        }
        leased
    }

    pub(super) fn take(&mut self, max: usize) -> Vec<u64> {
        self.index();
        self.lease(max)
    }

    pub(super) fn try_settle(&mut self, offset: u64, how: Settle) -> bool {
        let now = MonoMs(self.now_ms);
        let nonce = self.nonces[&offset];
        self.table.settle(Offset(offset), nonce, how, now).is_ok()
    }

    #[track_caller]
    pub(super) fn settle(&mut self, offset: u64, how: Settle) {
        assert!(self.try_settle(offset, how));
    }

    /// Takes and acks one job at a time, until none is ready.
    pub(super) fn work_off(&mut self) -> Vec<u64> {
        let mut done = Vec::new();
        while let [offset] = self.take(1)[..] {
            self.settle(offset, Settle::Ack);
            done.push(offset);
        }
        done
    }

    /// An orderly restart, after which nothing is indexed.
    pub(super) fn restart(&mut self) {
        let now = MonoMs(self.now_ms);
        let mut restored = LeaseTable::new(Offset(0), Nonce(self.table.next_nonce));
        restored.set_policy(self.table.policy());

        self.table.start_full_sync(LeaseUpdateReceiver::Journal);
        while self.table.has_unsent_changes(LeaseUpdateReceiver::Journal) {
            let update = self
                .table
                .next_sync_update(LeaseUpdateReceiver::Journal, now);
            restored.apply_sync_update(&update, self.hwm(), now, 0);
        }
        self.table = restored;
    }

    pub(super) fn backlog(&self) -> Backlog {
        self.table
            .backlog_breakdown(MonoMs(self.now_ms), self.hwm())
    }

    pub(super) fn readiness(&self) -> Readiness {
        self.table.readiness(self.hwm(), || MonoMs(self.now_ms)).0
    }
}
