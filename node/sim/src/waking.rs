//! Consumers that wait on two shards for the records of two partitions, in every order; and the
//! line in which they poll other nodes. A lost wake-up is a job that waits while a worker idles.
//!
//! Invariants: the checks ask the lease tables what is deliverable, and trust nothing that was
//! published.

mod watch;

use crate::bound::{Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::mutation::Mutation;
use crate::search::{Feature, Found, Offers, Suite, search};
use narad_core::ids::{MonoMs, Nonce, Offset, PartitionIndex, ShardIndex};
use narad_core::leases::{DeliveryPolicy, LeaseTable, Readiness, Settle};
use narad_core::poll_line::{Place, PollLine};
use narad_core::waiters::{PollRight, Ticket, Waiter, Waiters, Woken};

/// A nack's delay and a tick. A lease lasts two.
const TICK_MS: u64 = 1_000;
/// Each consumer's shard, and its only partition. Partition `n` is on shard `n`.
const CONSUMERS: [(u32, Option<u32>); 3] = [(0, Some(1)), (0, None), (1, None)];

/// The models, and the rules that they need.
#[rustfmt::skip]
pub const SUITE: Suite = Suite {
    name: "wake-ups",
    models: &[
        ("arrivals", &[(Produces, 3), (Consumes, 4), (Mishaps, 1)], explore),
        ("retries", &[(Produces, 2), (Consumes, 3), (Verdicts, 2), (Ticks, 2), (Mishaps, 1)], explore),
        ("lines", &[(Consumes, 6)], explore_line),
        ("watches", &[(Produces, 2), (Consumes, 3), (Mishaps, 1), (Ticks, 1)], watch::explore),
    ],
    rules: &[
        (Mutation::ParksWithoutLooking, "arrivals", Check::WakeUp, "nobody may poll"),
        (Mutation::LeaverKeepsTurn, "arrivals", Check::WakeUp, "nobody may poll"),
        (Mutation::ServedConsumerKeepsTurn, "arrivals", Check::WakeUp, "nobody may poll"),
        (Mutation::WakeIgnoresPartition, "arrivals", Check::WakeUp, "cannot take"),
        (Mutation::LeaseClearsFlag, "arrivals", Check::J11, "flag is clear"),
        (Mutation::SettleIsNotPublished, "retries", Check::J11, "flag is clear"),
        (Mutation::NoTimerForDueTime, "retries", Check::J11, "flag is clear"),
        (Mutation::HeadLeavesInSilence, "lines", Check::WakeUp, "nobody polls"),
        (Mutation::WatchIgnoresLostAnswer, "watches", Check::WakeUp, "taken for quiet"),
        (Mutation::EndedWatchCallAnswers, "watches", Check::WakeUp, "taken for quiet"),
    ],
};

#[derive(Clone, Hash)]
struct Partition {
    table: LeaseTable,
    hwm: Offset,
    published: Readiness,
    timer: Option<MonoMs>,
    leases: Vec<(Offset, Nonce)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Consumer {
    Away,
    /// It has read the flags, and has yet to ask these partitions.
    Asking([bool; 2]),
    Parked(Ticket),
    Woken(PollRight),
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Produce(usize),
    Arrive(usize),
    /// The consumer asks its next partition, or parks.
    Step(usize),
    /// The consumer's time is over, or its connection ends.
    Leave(usize),
    /// The partition's oldest lease.
    Settle(usize, Settle),
    Tick,
}

#[derive(Clone, Hash)]
struct Node {
    off: Option<Mutation>,
    now: MonoMs,
    partitions: [Partition; 2],
    consumers: [Consumer; CONSUMERS.len()],
    waiters: Waiters<usize>,
}

/// With one lease at a time, and with the usual bound.
fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let firsts = [1, DeliveryPolicy::default().max_leases].map(|max_leases| {
        let mut table = LeaseTable::new(Offset(0), Nonce(1));
        table.set_policy(DeliveryPolicy {
            max_leases,
            ..DeliveryPolicy::default()
        });
        let partition = Partition {
            table,
            hwm: Offset(0),
            published: Readiness::Empty,
            timer: None,
            leases: Vec::new(),
        };
        Node {
            off,
            now: MonoMs(TICK_MS),
            partitions: [partition.clone(), partition],
            consumers: [Consumer::Away; CONSUMERS.len()],
            waiters: Waiters::default(),
        }
    });
    search(&firsts, bounds)
}

fn poll_right_at(at: usize) -> PollRight {
    PollRight {
        partition: PartitionIndex(at as u32),
        owner: ShardIndex(at as u32),
    }
}

fn can_take(consumer: usize, partition: usize) -> bool {
    CONSUMERS[consumer]
        .1
        .is_none_or(|only| only as usize == partition)
}

impl Node {
    fn is_off(&self, rule: Mutation) -> bool {
        self.off == Some(rule)
    }

    fn publish(&mut self, at: usize) {
        let has_timer = !self.is_off(Mutation::NoTimerForDueTime);
        let partition = &mut self.partitions[at];
        let (readiness, next_due) = partition.table.readiness(partition.hwm, || self.now);
        let times = [
            partition.table.next_expiry(),
            next_due.filter(|_| has_timer),
        ];
        partition.timer = times.into_iter().flatten().min();
        self.set_published(at, readiness);
    }

    fn set_published(&mut self, at: usize, readiness: Readiness) {
        let before = std::mem::replace(&mut self.partitions[at].published, readiness);
        match (before == Readiness::Ready, readiness == Readiness::Ready) {
            (false, true) => {
                let woken = self.waiters.set_ready(poll_right_at(at));
                self.give(poll_right_at(at), woken);
            }
            (true, false) => self.waiters.clear_ready(poll_right_at(at).partition),
            _ => {}
        }
    }

    fn give(&mut self, right: PollRight, woken: Option<Woken<usize>>) {
        if let Some(woken) = woken {
            self.consumers[woken.waker] = Consumer::Woken(right);
        }
    }

    fn pass_on(&mut self, right: PollRight) {
        let woken = self.waiters.pass_on(right);
        self.give(right, woken);
    }

    /// A consumer always asks its own shard, and others only if they are flagged.
    fn read_flags(&self, consumer: usize) -> [bool; 2] {
        [0, 1].map(|at| {
            let is_flagged = self.partitions[at].published != Readiness::Empty;
            can_take(consumer, at) && (is_flagged || CONSUMERS[consumer].0 as usize == at)
        })
    }

    /// Returns whether there was a record.
    fn lease(&mut self, at: usize) -> bool {
        let partition = &mut self.partitions[at];
        let now = self.now;
        let reserved = partition
            .table
            .reserve_for_delivery(now, partition.hwm, 1, true)
            .pop();
        if let Some(offset) = reserved.map(|run| run.from) {
            let grant = partition.table.grant(offset, now, 2 * TICK_MS);
            partition
                .leases
                .push((offset, grant.expect("it is reserved").nonce));
        }
        self.publish(at);
        if self.is_off(Mutation::LeaseClearsFlag) {
            self.set_published(at, Readiness::Empty);
        }
        reserved.is_some()
    }

    fn park(&mut self, consumer: usize) -> Consumer {
        let (shard, only) = CONSUMERS[consumer];
        let only = only.filter(|_| !self.is_off(Mutation::WakeIgnoresPartition));
        let waiter = Waiter {
            is_local_only: false,
            partition: only.map(PartitionIndex),
            shard: ShardIndex(shard),
        };
        match self.waiters.poll_right_for(waiter) {
            Some(right) if !self.is_off(Mutation::ParksWithoutLooking) => Consumer::Woken(right),
            _ => Consumer::Parked(self.waiters.park(waiter, consumer)),
        }
    }

    fn step(&mut self, consumer: usize) -> Result<Consumer, Violation> {
        Ok(match self.consumers[consumer] {
            Consumer::Asking(mut left) => match left.iter().position(|is_left| *is_left) {
                None => self.park(consumer),
                Some(at) if self.lease(at) => Consumer::Away,
                Some(at) => {
                    left[at] = false;
                    Consumer::Asking(left)
                }
            },
            Consumer::Woken(right) => {
                let at = right.partition.0 as usize;
                let mut left = self.read_flags(consumer);
                if !can_take(consumer, at) {
                    broken(
                        Check::WakeUp,
                        format!("consumer {consumer} cannot take what woke it"),
                    )?;
                }

                if !self.lease(at) {
                    self.pass_on(right);
                    left[at] = false;
                    return Ok(Consumer::Asking(left));
                }
                if !self.is_off(Mutation::ServedConsumerKeepsTurn) {
                    (0..2).for_each(|_| self.pass_on(right));
                }
                Consumer::Away
            }
            idle @ (Consumer::Away | Consumer::Parked(_)) => idle,
        })
    }
}

impl Feature for Node {
    type Action = Action;

    fn partition(&self) -> Option<&crate::partition::Partition> {
        None
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        offers.add(Ticks, [Action::Tick]);

        for (at, partition) in self.partitions.iter().enumerate() {
            offers.add(Produces, [Action::Produce(at)]);
            if !partition.leases.is_empty() {
                let nack = |delay_ms| Settle::Nack { delay_ms };
                let verdicts = [Settle::Ack, nack(0), nack(TICK_MS)];
                offers.add(Verdicts, verdicts.map(|how| Action::Settle(at, how)));
            }
        }

        for (at, consumer) in self.consumers.iter().enumerate() {
            match consumer {
                Consumer::Away => offers.add(Consumes, [Action::Arrive(at)]),
                Consumer::Parked(_) => offers.add(Mishaps, [Action::Leave(at)]),
                Consumer::Asking(_) => offers.free(Action::Step(at), true),
                Consumer::Woken(_) => {
                    offers.add(Mishaps, [Action::Leave(at)]);
                    offers.free(Action::Step(at), true);
                }
            }
        }
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Produce(at) => {
                self.partitions[at].hwm.0 += 1;
                self.publish(at);
            }
            Action::Arrive(at) => self.consumers[at] = Consumer::Asking(self.read_flags(at)),
            Action::Step(at) => self.consumers[at] = self.step(at)?,
            Action::Leave(at) => match std::mem::replace(&mut self.consumers[at], Consumer::Away) {
                Consumer::Parked(ticket) => {
                    self.waiters.remove(ticket);
                }
                Consumer::Woken(right) if !self.is_off(Mutation::LeaverKeepsTurn) => {
                    self.pass_on(right)
                }
                _ => {}
            },
            Action::Settle(at, how) => {
                let partition = &mut self.partitions[at];
                let (offset, nonce) = partition.leases.remove(0);
                // The lease may have expired.
                let _ = partition.table.settle(offset, nonce, how, self.now);
                if !self.is_off(Mutation::SettleIsNotPublished) {
                    self.publish(at);
                }
            }
            Action::Tick => {
                self.now = self.now.plus_ms(TICK_MS);
                for at in 0..self.partitions.len() {
                    if self.partitions[at]
                        .timer
                        .is_some_and(|time| time <= self.now)
                    {
                        self.partitions[at].table.expire(self.now);
                        self.publish(at);
                    }
                }
            }
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        for (at, partition) in self.partitions.iter().enumerate() {
            let has_record =
                crate::delivery::would_deliver(&partition.table, self.now, partition.hwm);
            let idles = |(consumer, state): (usize, &Consumer)| {
                matches!(state, Consumer::Parked(_)) && can_take(consumer, at)
            };

            if has_record && partition.published == Readiness::Empty {
                return broken(
                    Check::J11,
                    format!("partition {at} has a record, and its flag is clear"),
                );
            } else if has_record
                && self.consumers.iter().enumerate().any(idles)
                && !self.consumers.contains(&Consumer::Woken(poll_right_at(at)))
            {
                let message = format!(
                    "a consumer waits beside a record of partition {at}, and nobody may poll"
                );
                return broken(Check::WakeUp, message);
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug)]
enum LineAction {
    /// The consumer waits for so many ticks.
    Join(usize, u64),
    Leave(usize),
}

#[derive(Clone, Hash)]
struct Line {
    off: Option<Mutation>,
    line: PollLine<usize>,
    /// Each waiting consumer's place, and whether it was told to poll.
    members: [Option<(Place, bool)>; 4],
}

fn explore_line(bounds: Bounds, off: Option<Mutation>) -> Found {
    let first = Line {
        off,
        line: PollLine::default(),
        members: Default::default(),
    };
    search(&[first], bounds)
}

impl Feature for Line {
    type Action = LineAction;

    fn partition(&self) -> Option<&crate::partition::Partition> {
        None
    }

    fn offer(&self, offers: &mut Offers<LineAction>) {
        for (at, member) in self.members.iter().enumerate() {
            match member {
                Some(_) => offers.free(LineAction::Leave(at), true),
                None => offers.add(Consumes, [1, 2].map(|ticks| LineAction::Join(at, ticks))),
            }
        }
    }

    fn act(&mut self, action: LineAction) -> Result<(), Violation> {
        match action {
            LineAction::Join(at, ticks) => {
                self.members[at] = Some(self.line.join(MonoMs(ticks), at))
            }
            LineAction::Leave(at) => {
                let head = self.members[at]
                    .take()
                    .and_then(|(place, _)| self.line.leave(place));
                let told = head.filter(|_| self.off != Some(Mutation::HeadLeavesInSilence));
                if let Some((_, polls)) = told.and_then(|head| self.members[head].as_mut()) {
                    *polls = true;
                }
            }
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        let members = || self.members.iter().flatten();
        match (
            members().count(),
            members().filter(|(_, polls)| *polls).count(),
        ) {
            (0, _) | (_, 1) => Ok(()),
            (_, 0) => broken(Check::WakeUp, "consumers wait, and nobody polls".into()),
            (_, heads) => broken(Check::WakeUp, format!("{heads} consumers poll idle owners")),
        }
    }
}
