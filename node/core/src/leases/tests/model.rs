//! Random histories against a simple model, through restarts.

use super::*;
use crate::testing::Rng;
use alloc::vec;

/// A record's state in the model.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Model {
    Free,
    Reserved,
    Leased(Nonce, u64),
    Delayed(u64),
    Done,
}

struct History {
    rng: Rng,
    table: LeaseTable,
    /// The table's follower, as a journal would restore it.
    saved: LeaseTable,
    model: Vec<(Model, u32)>,
    now: u64,
    leases: Vec<(Offset, Nonce)>,
    /// Histories with long delays fill many chunks of waiting records.
    delay_ms: usize,
}

impl History {
    fn available(&self, at: usize) -> bool {
        match self.model[at].0 {
            Model::Free => true,
            Model::Leased(_, due) | Model::Delayed(due) => due <= self.now,
            Model::Reserved | Model::Done => false,
        }
    }

    /// Takes records, and resolves each before anything else happens.
    fn take(&mut self) {
        let now = MonoMs(self.now);
        let max = 1 + self.rng.below(12);
        let hwm = Offset(self.model.len() as u64);
        let taken = ask_until_empty(|taken_count| {
            offsets(
                &self
                    .table
                    .reserve_for_delivery(now, hwm, max - taken_count, true),
            )
        });
        let free = (0..self.model.len()).filter(|at| self.available(*at));
        assert_eq!(
            taken.len(),
            free.count().min(max),
            "everything due is found"
        );

        for offset in taken {
            let at = offset.0 as usize;
            assert!(self.available(at), "{offset} {:?}", self.model[at]);
            let before = core::mem::replace(&mut self.model[at].0, Model::Reserved);
            if before == Model::Free && self.rng.chance(10) {
                self.table.release_reservation(offset, now);
                self.model[at].0 = Model::Free;
                continue;
            }

            let grant = self.table.grant(offset, now, VISIBLE).unwrap();
            assert!(self.leases.iter().all(|(_, used)| *used != grant.nonce));
            self.model[at] = (
                Model::Leased(grant.nonce, self.now + VISIBLE),
                self.model[at].1 + 1,
            );
            assert_eq!(grant.deliveries, self.model[at].1);
            self.leases.push((offset, grant.nonce));
        }
    }

    fn settle(&mut self) {
        let recent = self.leases.len().saturating_sub(1 + self.rng.below(20));
        let Some(&(offset, nonce)) = self.leases.get(recent) else {
            return;
        };
        let delay_ms = 1 + self.rng.below(self.delay_ms) as u64;
        let (how, next) = match self.rng.below(5) {
            0 | 1 => (Settle::Ack, Model::Done),
            2 | 3 => (nack(delay_ms), Model::Delayed(self.now + delay_ms)),
            _ => (extend(70), Model::Leased(nonce, self.now + 70)),
        };
        let state = &mut self.model[offset.0 as usize].0;
        let holds = matches!(*state, Model::Leased(held, _) if held == nonce);
        let result = self.table.settle(offset, nonce, how, MonoMs(self.now));
        assert_eq!(result.is_ok(), holds, "{offset} {state:?}");
        *state = if holds { next } else { *state };
    }

    fn save(&mut self) -> bool {
        let now = MonoMs(self.now);
        let budget = 1 + self.rng.below(30);
        let update = self
            .table
            .next_sync_update_limited(LeaseUpdateReceiver::Journal, now, budget);
        if self.rng.chance(20) {
            self.table
                .mark_last_update_unsent(LeaseUpdateReceiver::Journal);
            return true;
        }
        self.saved.apply_sync_update(&update, END, now, 0);
        let done = self
            .saved
            .done_ranges()
            .chain([run(0, self.saved.ack_frontier().0)]);
        let done = offsets(&done.collect::<Vec<_>>());
        assert!(
            done.iter()
                .all(|at| self.model[at.0 as usize].0 == Model::Done)
        );
        update.more
    }

    /// Nothing changes for consumers. The new table describes itself anew.
    fn restart(&mut self) {
        while self.save() {}
        self.saved.next_nonce = self.table.next_nonce;
        self.table = core::mem::replace(&mut self.saved, table());
        self.table.start_full_sync(LeaseUpdateReceiver::Journal);
    }

    fn check_newest_jobs(&mut self) {
        let now = MonoMs(self.now);
        let below = self.rng.below(self.model.len() + 1) as u64;
        let max = 1 + self.rng.below(40);

        let states = [JobState::Waiting, JobState::InFlight, JobState::Delayed];
        for state in states.map(Some).into_iter().chain([None]) {
            let all = self.table.list_unfinished_jobs(run(0, below), true, now);
            let wanted = all.filter(|job| state.is_none_or(|state| state == job.state));
            let wanted: Vec<_> = wanted.collect();

            let newest = self.table.list_newest_jobs(state, Offset(below), max, now);
            assert_eq!(newest, wanted[wanted.len().saturating_sub(max)..]);
        }
    }

    fn check(&mut self) {
        self.table.check_invariants();
        self.check_newest_jobs();

        let now = MonoMs(self.now);
        let end = self.model.len() as u64;
        let records = |wanted: &dyn Fn(Model) -> bool| -> Vec<Offset> {
            let all = (0..).map(Offset).zip(&self.model);
            all.filter(|(_, record)| wanted(record.0))
                .map(|(at, _)| at)
                .collect()
        };
        let leased = |state| matches!(state, Model::Leased(_, until) if until > now.0);

        let mut at = 0;
        let mut runs = Vec::new();
        while at < end {
            runs.push(
                self.table
                    .first_unleased_unfinished_range(run(at, end), now),
            );
            at = runs[runs.len() - 1].to.0;
        }
        assert_eq!(
            offsets(&runs),
            records(&|state| state != Model::Done && !leased(state))
        );

        let open = records(&|state| state != Model::Done);
        let frontier = open.first().map_or(end, |first| first.0);
        assert_eq!(self.table.ack_frontier(), Offset(frontier));

        self.table.expire(now);
        let backlog = self.table.backlog_breakdown(now, Offset(end));
        let delayed = records(&|state| matches!(state, Model::Delayed(due) if due > now.0));
        assert_eq!(
            [backlog.in_flight, backlog.delayed, backlog.acked_ahead],
            [
                records(&leased).len(),
                delayed.len(),
                (end - frontier) as usize - open.len()
            ]
            .map(|count| count as u64)
        );
    }

    fn step(&mut self) {
        match self.rng.below(40) {
            0..=3 => self
                .model
                .extend(vec![(Model::Free, 0); self.rng.below(12)]),
            4..=5 => self.now += self.rng.below(40) as u64,
            6..=9 => self.take(),
            10 if !self.model.is_empty() => {
                let from = self.rng.below(self.model.len());
                let to = (from + self.rng.below(4)).min(self.model.len());
                self.table.mark_done(run(from as u64, to as u64));
                self.model[from..to].fill((Model::Done, 0));
            }
            11 | 12 => {
                self.save();
            }
            13 if self.rng.chance(30) => self.restart(),
            14..=17 => self.check(),
            _ => self.settle(),
        }
    }
}

#[test]
fn random_histories_agree_with_the_model_and_lose_nothing() {
    for seed in 0..200 {
        let (steps, delay_ms) = if seed % 20 == 0 {
            (4_000, 9_000)
        } else {
            (400, 60)
        };
        let mut history = History {
            rng: Rng::new(seed),
            table: table(),
            saved: table(),
            model: Vec::new(),
            now: 0,
            leases: Vec::new(),
            delay_ms,
        };
        history
            .table
            .track_changes_for(LeaseUpdateReceiver::Journal);

        (0..steps).for_each(|_| history.step());

        history.now += 10_000;
        while history.table.ack_frontier().0 < history.model.len() as u64 {
            let known = history.leases.len();
            history.take();
            for (offset, nonce) in history.leases[known..].iter().copied() {
                history
                    .table
                    .settle(offset, nonce, Settle::Ack, MonoMs(history.now))
                    .unwrap();
                history.model[offset.0 as usize].0 = Model::Done;
            }
            history.now += 1;
            assert!(history.now < 1_000_000, "seed {seed} is stuck");
        }

        history.check();
        assert_eq!(
            (
                history.table.tracked_job_count(),
                history.table.next_due_time()
            ),
            (0, None)
        );
    }
}
