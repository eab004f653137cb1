//! The counts of an ordered topic, against a recount of each record, and the causes of a block.

use super::deliveries::restored;
use super::*;
use crate::ids::WallMs;
use crate::testing::Rng;
use alloc::vec;

fn clock(now: u64) -> ClockSnapshot {
    ClockSnapshot {
        mono: MonoMs(now),
        wall: WallMs(now),
        is_trusted: true,
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Fresh,
    Leased(Nonce),
    Retry(u64),
    Done,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    key: u64,
    at: Option<WallMs>,
    sent: Option<WallMs>,
    state: State,
}

struct History {
    rng: Rng,
    table: LeaseTable,
    log: Vec<Record>,
    now: u64,
}

impl History {
    fn hwm(&self) -> Offset {
        Offset(self.log.len() as u64)
    }

    fn due(&self, offset: Offset) -> Option<WallMs> {
        let record = self.log[offset.0 as usize];
        self.table.due_time(offset, record.at, record.sent)
    }

    /// Until when a record waits, by the rules alone.
    fn waits_until(&self, record: &Record) -> u64 {
        let delay_ms = self.table.policy().queue_delay_ms.unwrap_or(0);
        match (record.state, record.sent) {
            (State::Retry(due), _) => due,
            (State::Fresh, Some(sent)) if delay_ms > 0 => sent.0 + delay_ms + 1,
            (State::Fresh, None) => record.at.unwrap_or_default().0,
            _ => 0,
        }
    }

    fn note_due(&mut self, offset: Offset) {
        if let Some(at) = self.due(offset) {
            self.table
                .schedule_delayed_record(offset, at, clock(self.now));
        }
    }

    fn append(&mut self) {
        let is_message = self.table.policy().runs && self.rng.chance(70);
        let at = WallMs(self.now + self.rng.below(200) as u64);
        self.log.push(Record {
            key: self.rng.below(4) as u64,
            at: self.rng.chance(30).then_some(at),
            sent: is_message.then_some(WallMs(self.now)),
            state: State::Fresh,
        });
        self.note_due(Offset(self.hwm().0 - 1));
    }

    /// Reads as an owner does.
    fn read(&mut self) {
        while self.table.due_time_review_offset().is_some() {
            let since = self.now - self.table.policy().queue_delay_ms.unwrap();
            let is_recent = |record: &Record| record.sent >= Some(WallMs(since));
            let recent = self.log.iter().position(is_recent);
            let recent = recent.map_or(self.hwm(), |at| Offset(at as u64));
            let next =
                Some(self.table.next_due_time_to_review(recent)).filter(|next| *next < self.hwm());
            if let Some(next) = next {
                self.table.reschedule(next, self.due(next), clock(self.now));
            }
            self.table
                .set_due_time_review_offset(next.map(|next| next.plus(1)));
        }
        while let Some(at) = self.table.next_key_index_offset(self.hwm(), usize::MAX) {
            self.table.index_key(at, key(self.log[at.0 as usize].key));
            self.note_due(at);
        }
    }

    fn take(&mut self) {
        self.read();
        let clock = clock(self.now);
        let max = 1 + self.rng.below(4);
        let hwm = self.hwm().0;
        let reserved = reserve_for(
            Purpose::SameKeyBatches,
            &mut self.table,
            clock.mono.0,
            hwm,
            max,
        );
        for offset in offsets(&reserved) {
            let at = offset.0 as usize;
            let due = self.due(offset);
            if due.is_some_and(|due| self.table.defer_if_not_due(offset, due, clock)) {
                continue;
            } else if self.rng.chance(10) {
                self.table.release_reservation(offset, clock.mono);
            } else if let Some(grant) = self.table.grant(offset, clock.mono, 1 << 30) {
                assert!(self.waits_until(&self.log[at]) <= self.now, "early");
                self.log[at].state = State::Leased(grant.nonce);
            }
        }
    }

    fn end(&mut self, ended: OffsetRange) {
        let records = &mut self.log[ended.from.0 as usize..ended.to.0 as usize];
        records
            .iter_mut()
            .for_each(|record| record.state = State::Done);
    }

    fn settle(&mut self, offset: Offset) {
        let record = &mut self.log[offset.0 as usize];
        if let State::Leased(nonce) = record.state {
            let (how, next) = match self.rng.chance(60) {
                true => (Settle::Ack, State::Done),
                false => (nack(30), State::Retry(self.now + 30)),
            };
            self.table
                .settle(offset, nonce, how, MonoMs(self.now))
                .unwrap();
            record.state = next;
        }
    }

    fn step(&mut self) {
        let frontier = self.table.ack_frontier().0.min(self.hwm().0 - 1);
        let offset = Offset(frontier + self.rng.below((self.hwm().0 - frontier) as usize) as u64);
        match self.rng.below(30) {
            0..=6 => self.append(),
            7..=9 => self.now += self.rng.below(40) as u64,
            10..=14 => self.take(),
            15..=17 => {
                self.table.mark_done(OffsetRange::single_offset(offset));
                self.end(OffsetRange::single_offset(offset));
            }
            18 if self.rng.chance(30) => {
                self.table.purge(offset).unwrap();
                self.end(run(0, offset.0));
            }
            19 => self.table = restored(&mut self.table, self.now),
            20 | 21 if self.table.policy().runs => self.table.set_policy(DeliveryPolicy {
                queue_delay_ms: Some(*self.rng.pick(&[0, 50, 300])),
                ..self.table.policy()
            }),
            _ => self.settle(offset),
        }
    }

    fn check(&mut self) {
        self.read();
        self.table.check_invariants();
        let mut keys = BTreeSet::new();
        let mut counts = [0; 4];
        let [in_flight, delayed, behind_key, ready] = &mut counts;
        for record in self.log.iter().filter(|record| record.state != State::Done) {
            let is_head = keys.insert(record.key);
            let waits = self.waits_until(record) > self.now;
            *match record.state {
                State::Leased(_) => &mut *in_flight,
                State::Fresh if waits => &mut *delayed,
                _ if !is_head => &mut *behind_key,
                _ if waits => &mut *delayed,
                _ => &mut *ready,
            } += 1;
        }
        let now = MonoMs(self.now);
        let hwm = self.hwm();
        let told = self.table.backlog_breakdown(now, hwm);
        let open = hwm.0 - self.table.ack_frontier().0 - told.acked_ahead;
        let ready = open - told.in_flight - told.delayed - told.blocked;
        let told_counts = [told.in_flight, told.delayed, told.behind_key, ready];
        assert_eq!(told_counts, counts, "at {now:?}: {:?}", self.log);
        assert_eq!(told.blocked_by, (told.blocked > 0).then_some(Block::Key));
        for (from, to) in [(0, hwm.0), (hwm.0 / 3, hwm.0 / 2)] {
            let runs = self.table.unfinished_ranges(run(from, to));
            let listed: u64 = runs.map(OffsetRange::records).sum();
            assert_eq!(self.table.unfinished_count_within(run(from, to)), listed);
        }
        let all = self.table.list_unfinished_jobs(run(0, hwm.0), true, now);
        let waiting = all.filter(|job| job.state == JobState::Waiting);
        assert!(self.table.list_waiting_jobs(run(0, hwm.0), now).eq(waiting));

        let listed = self.table.list_unfinished_jobs(run(0, hwm.0), false, now);
        let is_scheduled =
            |job: &UnfinishedJob| job.state == JobState::Delayed && job.deliveries == 0;
        assert_eq!(listed.filter(is_scheduled).count() as u64, told.scheduled);
    }
}

#[test]
fn the_counts_are_those_of_a_recount_after_orders_restarts_and_changes_of_the_delay() {
    for seed in 0..300 {
        let mut table = table();
        let is_queue = seed % 2 == 0;
        table.set_policy(DeliveryPolicy {
            ordered: true,
            runs: is_queue,
            queue_delay_ms: is_queue.then_some(50),
            ..DeliveryPolicy::default()
        });

        let rng = Rng::new(seed);
        let log = vec![];
        let now = 1_000;
        let mut history = History {
            rng,
            table,
            log,
            now,
        };

        history.append();
        for _ in 0..300 {
            history.step();
            if history.rng.chance(40) {
                history.check();
            }
        }

        history.table.mark_done(run(0, history.hwm().0));
        assert_eq!(history.table.memory_bytes(), 0);
    }
}

#[test]
fn a_block_names_its_cause() {
    let cause = |t: &LeaseTable, hwm| t.backlog_breakdown(MonoMs(5), Offset(hwm)).blocked_by;
    let mut t = table_with(1, None);
    assert_eq!(cause(&t, 3), None);
    let (at, grant) = deliver(&mut t, 0, 3, 3)[0];
    assert_eq!([cause(&t, 1), cause(&t, 3)], [None, Some(Block::MaxLeases)]);
    t.settle(at, grant.nonce, nack(99), MonoMs(0)).unwrap();
    assert_eq!(cause(&t, 3), Some(Block::Retries));
    t.set_policy(DeliveryPolicy::default());
    t.set_allowance(OUT_OF_MEMORY);
    assert_eq!(cause(&t, 3), Some(Block::Memory));
    t.suspend_until_handover(Offset(3));
    assert_eq!(cause(&t, 3), Some(Block::Handover));
    t.set_policy(DeliveryPolicy {
        paused: true,
        ..DeliveryPolicy::default()
    });
    assert_eq!(cause(&t, 3), Some(Block::Paused));

    let mut t = table();
    let mut doubted = clock(0);
    doubted.is_trusted = false;
    t.schedule_delayed_record(Offset(0), WallMs(1), doubted);
    assert_eq!(cause(&t, 1), Some(Block::Clock));
}
