//! One record that is nacked, postponed and rejected, also late and twice, through stops and moves.
//! It checks J9, and the record's reason.
//!
//! Invariants: it follows `node/shard/src/deliver/settling.rs`; the expected count comes from what
//! consumers have said about their own leases.

use crate::bound::{Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::mutation::Mutation;
use crate::partition::{End, Event, Partition, Side};
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::ids::{Nonce, Offset};
use narad_core::leases::{FailureReason, Settle};

const RECORD: Offset = Offset(0);
const REASON: &str = "failed in lease";
const MAX_DELIVERIES: u32 = 2;
/// A tick ends a lease with its grace, and a postponement.
const TICK_MS: u64 = 60_000;

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "postpone and reject",
    models: &[
        ("repeats", &[(Consumes, 3), (Verdicts, 3), (Ticks, 2), (DeadLetterSwitches, 2)], explore),
        ("reopenings", &[(Consumes, 2), (Verdicts, 2), (Ticks, 1), (Reopenings, 1)], explore),
        ("stops and moves", &[(Consumes, 2), (Verdicts, 2), (Ticks, 1), (Restarts, 1), (Moves, 1)], explore),
    ],
    rules: &[
        (Mutation::PostponeWithAnyNonce, "repeats", Check::J9, "deliveries"),
        (Mutation::RejectDrops, "repeats", Check::J9, "dropped"),
        (Mutation::ReasonsStayBehind, "stops and moves", Check::Reason, "NotKept"),
        (Mutation::StaleNackGivesReason, "repeats", Check::Reason, "lease 0"),
    ],
};

fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let mut first = Model::default();
    first.partition.settings.rules.off = off;
    first.switch_dead_letter();
    first.partition.append(1);
    search(&[first], bounds)
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Consume,
    /// The consumer of the lease with this index speaks.
    Say(usize, Settle),
    Tick,
    SwitchDeadLetter,
}

#[derive(Clone, Default, Hash)]
struct Model {
    partition: Partition,
    leases: Vec<Nonce>,
    /// The consumer of the last lease has not spoken yet.
    is_open: bool,
    counted: u32,
    is_postponed: bool,
    is_rejected: bool,
    /// What the consumer of the last lease has given for its nack or reject.
    reason: Option<String>,
}

impl Model {
    fn has_dead_letter(&self) -> bool {
        self.partition
            .settings
            .rules
            .policy
            .max_deliveries
            .is_some()
    }

    fn switch_dead_letter(&mut self) {
        let policy = &mut self.partition.settings.rules.policy;
        policy.max_deliveries = policy.max_deliveries.xor(Some(MAX_DELIVERIES));
        self.partition.owner.table.leases.set_policy(*policy);
    }

    fn say(&mut self, index: usize, how: Settle) {
        let last = self.leases.len() - 1;
        let is_postpone = matches!(how, Settle::Postpone { .. });
        let is_blind = is_postpone && self.partition.is_off(Mutation::PostponeWithAnyNonce);
        let nonce = self.leases[if is_blind { last } else { index }];

        if how == Settle::Reject && !self.has_dead_letter() {
            if self.partition.is_off(Mutation::RejectDrops) {
                self.partition.settle(RECORD, nonce, Settle::Ack);
            }
            return;
        }

        let is_valid = self.partition.settle(RECORD, nonce, how);
        let reason = (!is_postpone).then(|| format!("{REASON} {index}"));
        if let Some(reason) = &reason
            && (is_valid || self.partition.is_off(Mutation::StaleNackGivesReason))
        {
            self.partition
                .owner
                .table
                .leases
                .record_failure_reason(RECORD, reason);
        }

        if is_valid && index == last && self.is_open {
            self.reason = reason;
            self.counted -= u32::from(is_postpone);
            self.is_open = false;
            self.is_postponed = is_postpone;
            self.is_rejected = how == Settle::Reject;
        }
    }
}

impl Feature for Model {
    type Action = Action;

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    /// A crash may lose counts and delays, which is the subject of J1.
    fn allows(&self, event: Event) -> bool {
        matches!(event, Event::Restart(End::Stop) | Event::Move)
    }

    fn undergo(&mut self, event: Event) {
        self.partition.undergo(event);
        self.partition.finish_handover();
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        offers.add(Consumes, [Action::Consume]);
        offers.add(Ticks, [Action::Tick]);
        offers.add(DeadLetterSwitches, [Action::SwitchDeadLetter]);
        for how in [
            Settle::Postpone { delay_ms: TICK_MS },
            Settle::Nack { delay_ms: 0 },
            Settle::Reject,
        ] {
            offers.add(
                Verdicts,
                (0..self.leases.len()).map(|index| Action::Say(index, how)),
            );
        }
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Consume => {
                for (.., grant) in self.partition.deliver(Side::Owner, 1, TICK_MS)? {
                    if self.is_postponed {
                        return broken(Check::J9, "a postponed record comes early".into());
                    }
                    self.leases.push(grant.nonce);
                    self.reason = None;
                    self.counted += 1;
                    self.is_open = true;
                    self.is_rejected = false;
                }
            }
            Action::Say(index, how) => self.say(index, how),
            Action::Tick => {
                self.partition.now.0 += TICK_MS;
                self.is_postponed = false;
            }
            Action::SwitchDeadLetter => self.switch_dead_letter(),
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        let leases = &self.partition.owner.table.leases;
        let now = self.partition.mono(Side::Owner);
        let is_ours =
            |found: &_| matches!(found, FailureReason::Text(text) if !text.starts_with(REASON));
        let given = leases
            .failure_reason(RECORD)
            .filter(|found| !is_ours(found));
        if given != self.reason.clone().map(FailureReason::Text) && !leases.is_done(RECORD) {
            return broken(Check::Reason, format!("the reason is {given:?}"));
        }

        let is_dead_letter = leases.last_failure(RECORD).is_some();
        let must_be_dead =
            self.has_dead_letter() && (self.is_rejected || self.counted >= MAX_DELIVERIES);
        let message = match leases
            .list_unfinished_jobs(
                narad_core::leases::OffsetRange::single_offset(RECORD),
                true,
                now,
            )
            .next()
        {
            None => "the record is dropped".into(),
            Some(job) if job.deliveries != self.counted => format!(
                "{} deliveries are counted, not {}",
                job.deliveries, self.counted
            ),
            _ if !self.is_open && is_dead_letter != must_be_dead => {
                format!("it is for the dead-letter topic: {is_dead_letter}")
            }
            _ if leases.not_due_count_below(RECORD.plus(1), now) > 0 => {
                "a postponement has become the record's own due time".into()
            }
            _ => return Ok(()),
        };
        broken(Check::J9, message)
    }
}
