//! What a node does around a lease table: its journal, the target's standby, the opening and the
//! handover. The main world and the world of single features both use it.
//!
//! Invariants: it follows `node/shard/src/moves/handover.rs` and
//! `storage/src/log/leases.rs`; every rule of delivery state is switched off here and nowhere else.

use crate::disk::{Copy, Frame};
use crate::limits::UPDATE_ENTRIES_MAX;
use crate::mutation::Mutation;
use narad_core::ids::{MonoMs, Nonce, Offset, WallMs};
use narad_core::leases::{
    Arrival, ClockSnapshot, DeliveryPolicy, JobStateChange, KeyHash, KeySummary,
    LeaseHandoverSource, LeaseSyncCursor, LeaseSyncRequest, LeaseTable, LeaseTableUpdate,
    LeaseUpdateReceiver, OffsetRange, RateShare, Settle,
};

/// Configuration of a simulated lease table.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct Rules {
    /// The topic's settings.
    pub policy: DeliveryPolicy,
    /// The partition's share of the topic's rate.
    pub rate: Option<RateShare>,
    /// Only due times and a rate's windows depend on the table's reading of the clock. Without them
    /// it would tell equal states apart.
    pub reads_clock: bool,
    /// The rule that is switched off.
    pub off: Option<Mutation>,
}

impl Rules {
    /// The defaults, without one rule.
    pub fn without(off: Option<Mutation>) -> Self {
        let mut rules = Self {
            off,
            ..Self::default()
        };
        if off == Some(Mutation::WaitingCountsAsLease) {
            // Only under a low bound does the real table count them.
            rules.policy.max_leases = 1;
        }
        rules
    }
}

/// Both clocks of a world in which they never differ.
pub const fn both_clocks(now: MonoMs) -> ClockSnapshot {
    ClockSnapshot {
        mono: now,
        wall: WallMs(now.0),
        is_trusted: true,
    }
}

/// A new owner's wait for the handover.
#[derive(Clone, Debug, Hash)]
pub struct PendingHandover {
    /// The records below this offset are uncertain.
    pub end: Offset,
    /// When the source was last heard of.
    pub answered_at: MonoMs,
    /// Position in the source's stream of lease updates.
    pub stream: LeaseSyncCursor,
}

/// The table of an owner, or of a move's target.
#[derive(Clone, Debug, Hash)]
pub struct Table {
    /// The real decisions.
    pub leases: LeaseTable,
    /// Set until the handover is over.
    pub pending_handover: Option<PendingHandover>,
    /// Tells this opening from all others. A session does not outlive it.
    pub opening: u64,
    reads_clock: bool,
    off: Option<Mutation>,
}

/// The target's copy of a source's table.
#[derive(Clone, Debug, Hash)]
pub struct Standby {
    pub(crate) table: Table,
    /// The [`Table::opening`] that it follows.
    pub session: u64,
    /// Position in the source's stream of lease updates.
    pub stream: LeaseSyncCursor,
}

impl Standby {
    /// The standby for a session with `source`, given the one that the target has.
    pub fn of(source: &Table, old: Option<Self>, nonce_seed: u64, rules: Rules) -> Self {
        let session = source.opening;
        match old {
            Some(old) if old.session == session => old,
            Some(old) if source.is_off(Mutation::StandbyOfOtherSession) => Self { session, ..old },
            _ => Self {
                table: Table::new(Offset(0), nonce_seed, rules),
                session,
                stream: LeaseSyncCursor::new(nonce_seed),
            },
        }
    }

    /// Takes the answer to a call. Returns whether it was applied.
    pub fn answered(
        &mut self,
        call: LeaseSyncRequest,
        update: &LeaseTableUpdate,
        now: MonoMs,
    ) -> bool {
        let is_taken =
            self.stream.accept_response(call) || self.table.is_off(Mutation::LateAnswerApplied);
        let apply = |leases: &mut LeaseTable, update: &LeaseTableUpdate| {
            leases.apply_sync_update(update, Offset(u64::MAX), now, 0);
        };

        if is_taken && self.table.is_off(Mutation::LeasedStaysDeliverable) {
            // The key index still hears of the records that are done.
            let leases = &mut self.table.leases;
            leases.mark_done_below(update.frontier);
            for change in &update.changes {
                let part = LeaseTableUpdate {
                    changes: vec![change.clone()],
                    ..update.clone()
                };
                match change {
                    JobStateChange::Job(_) => leases.without_order(|leases| apply(leases, &part)),
                    JobStateChange::Done(_) | JobStateChange::Reason(..) => apply(leases, &part),
                }
            }
        } else if is_taken {
            apply(&mut self.table.leases, update);
        }
        is_taken
    }
}

/// Tells an ordered table a record's key, and nothing else of the record.
pub fn index_key(leases: &mut LeaseTable, offset: Offset, key: Option<KeyHash>) {
    let summary = KeySummary {
        offset,
        key,
        due: None,
        arrival: Arrival::Late,
    };
    // Without a due time, an ordered table does not look at the clock.
    let clock = ClockSnapshot {
        mono: MonoMs(0),
        wall: WallMs(0),
        is_trusted: false,
    };
    leases.index_record(summary, clock);
}

/// Whether a consume would get a record. It would first end the overdue leases, which a check must
/// not do to the table itself.
pub(crate) fn would_deliver(leases: &LeaseTable, now: MonoMs, hwm: Offset) -> bool {
    if leases.next_expiry().is_none_or(|at| at > now) {
        return leases.has_deliverable_record(now, hwm);
    }

    let mut expired = leases.clone();
    expired.expire(now);
    expired.has_deliverable_record(now, hwm)
}

impl Table {
    pub(crate) fn new(frontier: Offset, nonce_seed: u64, rules: Rules) -> Self {
        let repeats = rules.off == Some(Mutation::NoncesRepeat);
        let mut leases = LeaseTable::new(frontier, Nonce(if repeats { 0 } else { nonce_seed }));
        leases.set_policy(rules.policy);
        Self {
            leases,
            pending_handover: None,
            opening: nonce_seed,
            reads_clock: rules.reads_clock,
            off: rules.off,
        }
    }

    fn is_off(&self, mutation: Mutation) -> bool {
        self.off == Some(mutation)
    }

    pub(crate) fn set_clock(&mut self, clock: ClockSnapshot) {
        if self.reads_clock {
            self.leases.set_clock(clock);
        }
    }

    /// The table of a recovered copy. `nonce_seed` is a random number, which also identifies this
    /// opening and its stream of lease updates.
    #[must_use]
    pub fn open(
        copy: &mut Copy,
        handover: &LeaseHandoverSource,
        standby: Option<Standby>,
        nonce_seed: u64,
        clock: ClockSnapshot,
        rules: Rules,
    ) -> Self {
        let now = clock.mono;
        copy.frontier = copy.frontier.min(copy.hwm);
        let (mut table, stream) =
            match standby.filter(|_| *handover != LeaseHandoverSource::Nothing) {
                Some(standby) => (standby.table, standby.stream),
                None => (
                    Self::new(Offset(copy.frontier), nonce_seed, rules),
                    LeaseSyncCursor::new(nonce_seed),
                ),
            };

        if !table.is_off(Mutation::StandbyNotCut) {
            table.leases.truncate_to(Offset(copy.hwm));
        }
        table.set_clock(clock);
        let was_whole = table.restore(copy, now, clock.wall);
        copy.frontier = table.leases.ack_frontier().0;

        match *handover {
            LeaseHandoverSource::Ask { end, .. } if !was_whole => {
                let end = end.min(Offset(copy.hwm));
                if !table.is_off(Mutation::UncertainDelivered) {
                    table.leases.suspend_until_handover(end);
                }
                table.pending_handover = Some(PendingHandover {
                    end,
                    answered_at: now,
                    stream,
                });
            }
            _ if table.is_off(Mutation::NoGrace) => {}
            _ => table.leases.extend_leases_by_grace(now),
        }

        table.leases.set_policy(rules.policy);
        table.leases.set_rate(rules.rate, now);
        table
    }

    /// Goes on with a copy that was recovered while the process lived. `opening` is random.
    pub fn reopen(&mut self, copy: &mut Copy, opening: u64, clock: ClockSnapshot) {
        copy.frontier = copy.frontier.min(copy.hwm);
        self.recover_journal(copy);

        let kept_below = copy.hwm + u64::from(self.is_off(Mutation::ReopeningNotCut));
        self.leases = self.leases.take_for_recovered_log(Offset(kept_below));
        self.opening = opening;

        match self.off {
            Some(Mutation::ReopeningReadsJournal) => _ = self.restore(copy, clock.mono, clock.wall),
            Some(Mutation::ReopeningGivesGrace) => self.leases.extend_leases_by_grace(clock.mono),
            Some(Mutation::ReopeningSavesChanges) => {
                self.leases.track_changes_for(LeaseUpdateReceiver::Journal)
            }
            _ => {}
        }
    }

    /// Cuts the journal to the log, and returns its frames.
    fn recover_journal(&self, copy: &mut Copy) -> Vec<Frame> {
        let mut frames = copy.journal.clone();
        frames.retain(|frame| frame.hwm <= copy.hwm || self.is_off(Mutation::JournalNotCut));
        if !self.is_off(Mutation::JournalCutInMemory) {
            copy.journal.clone_from(&frames);
        }
        frames
    }

    /// Recovers the journal and applies it. Returns whether it has ever described the whole table.
    fn restore(&mut self, copy: &mut Copy, now: MonoMs, time: WallMs) -> bool {
        let frames = self.recover_journal(copy);
        let leases = &mut self.leases;
        let is_new = frames.is_empty()
            && leases.tracked_job_count() == 0
            && leases.done_count_above_frontier() == 0;
        leases.mark_done_below(Offset(copy.frontier));
        copy.acked.iter().for_each(|run| leases.mark_done(*run));
        for frame in &frames {
            let age_ms = time.0.saturating_sub(frame.time.0);
            leases.apply_sync_update(&frame.update, Offset(frame.hwm), now, age_ms);
        }
        let was_whole = frames.iter().any(|frame| frame.update.whole);
        leases.track_changes_for(LeaseUpdateReceiver::Journal);
        if !is_new && !was_whole {
            leases.start_full_sync(LeaseUpdateReceiver::Journal);
        }
        was_whole
    }

    fn next_update(&mut self, follower: LeaseUpdateReceiver, now: MonoMs) -> LeaseTableUpdate {
        let next = |leases: &mut LeaseTable| {
            leases.next_sync_update_limited(follower, now, UPDATE_ENTRIES_MAX)
        };
        let is_journal = follower == LeaseUpdateReceiver::Journal;
        let mut update = match is_journal && self.is_off(Mutation::JournalSkipsAhead) {
            true => self.leases.without_order(next),
            false => next(&mut self.leases),
        };

        if self.is_off(Mutation::UnlistedIsDone)
            && let Some(JobStateChange::Job(first)) = update.changes.first().cloned()
        {
            let from = update.frontier;
            let to = first.offset;
            update
                .changes
                .push(JobStateChange::Done(OffsetRange { from, to }));
        }
        if self.is_off(Mutation::ReasonsStayBehind) {
            update.reasons.clear();
        }
        for change in &mut update.changes {
            if let JobStateChange::Job(hint) = change
                && self.is_off(Mutation::ScheduledIsDone)
                && hint.deliveries == 0
            {
                *change = JobStateChange::Done(OffsetRange::single_offset(hint.offset));
            }
        }

        update
    }

    /// Saves at most so many updates. Returns whether that was all.
    pub fn save(&mut self, copy: &mut Copy, updates: usize, clock: ClockSnapshot) -> bool {
        let now = clock.mono;
        let time = clock.wall;
        self.set_clock(clock);
        (0..updates).any(|_| {
            let update = self.next_update(LeaseUpdateReceiver::Journal, now);
            copy.frontier = copy.frontier.max(update.frontier.0);
            let is_partial = !copy.journal.iter().any(|frame| frame.update.whole);
            let completes = update.whole && is_partial && !copy.journal.is_empty();
            let is_all = !update.more || self.is_off(Mutation::SavesOneUpdate);
            if completes || !update.changes.is_empty() {
                let hwm = copy.hwm;
                copy.journal.push(Frame { hwm, time, update });
            }
            is_all
        })
    }

    /// The source's answer to a call, if it gives one.
    pub fn answer(&mut self, mut call: LeaseSyncRequest, now: MonoMs) -> Option<LeaseTableUpdate> {
        call.handover &= !self.is_off(Mutation::ServesAfterHandover);
        if self.is_off(Mutation::LostAnswerNotRepeated) {
            call.applied = call.seq - 1;
        }
        let is_accepted = self.leases.accept_sync_request(call);
        is_accepted.then(|| self.next_update(LeaseUpdateReceiver::Target, now))
    }

    /// Takes the answer to a handover call. Returns whether it was applied.
    pub fn take_over(
        &mut self,
        call: LeaseSyncRequest,
        update: &LeaseTableUpdate,
        now: MonoMs,
    ) -> bool {
        let takes_any = self.is_off(Mutation::LateAnswerApplied);
        let Some(pending) = &mut self.pending_handover else {
            return false;
        };
        let is_taken = pending.stream.accept_response(call) || takes_any;
        if is_taken {
            pending.answered_at = now;
            self.leases.apply_handover_update(update, now);
            self.pending_handover
                .take_if(|_| !self.leases.awaits_handover());
        }
        is_taken
    }

    /// Goes on without the handover.
    pub fn give_up(&mut self, now: MonoMs) {
        self.pending_handover = None;
        self.leases.give_up_handover(now);
    }

    /// Whether the lease was valid. `None`: the consumer has to wait, or to ask the next owner.
    pub fn settle(
        &mut self,
        offset: Offset,
        nonce: Nonce,
        how: Settle,
        now: MonoMs,
    ) -> Option<bool> {
        if !self.leases.is_authoritative_for_offset(offset) {
            let is_hasty =
                self.is_off(Mutation::UncertainLeasesStale) && self.pending_handover.is_some();
            return is_hasty.then_some(false);
        }
        let is_valid = self.leases.settle(offset, nonce, how, now).is_ok();
        if !is_valid && how == Settle::Ack && self.is_off(Mutation::AckWithAnyNonce) {
            self.leases.mark_done(OffsetRange::single_offset(offset));
            return Some(true);
        }
        Some(is_valid)
    }
}
