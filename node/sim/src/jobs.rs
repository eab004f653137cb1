//! Delivery state alone, in every order: one partition of a few records over the real lease table,
//! with J1 to J3 checked after every step.
//!
//! It has what the main world is too coarse for: every save and every call is a step of its own,
//! calls and answers come late or twice, and a log may lose a record that it has shown.
//!
//! What this file keeps true: every step uses up a bound or brings a handover nearer to its end.

use crate::check::{Lease, Ledger, Violation};
use crate::delivery::{Standby, Table, both_clocks};
use crate::disk::{Copy, Record};
use crate::hash::Hash128;
use crate::mutation::Mutation;
use narad_core::ids::{Epoch, MonoMs, NodeId, Offset};
use narad_core::leases::{Call, Handover, Settle, Update};
use std::collections::{HashSet, VecDeque};

/// Shorter than the grace after a start, so that the grace shows.
const VISIBILITY_MS: u64 = 3_000;
/// Longer than a lease, which is what a tick lets run out.
const DELAY_MS: u64 = 7_000;

/// Something that a model lets happen a number of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Bound {
    /// A record is appended to the two that are there.
    Appends,
    /// A record is delivered. Its consumer may then ack it or give it back, at any time and owner.
    Deliveries,
    /// A consumer extends its lease.
    Extensions,
    /// A lease's time passes.
    Ticks,
    /// One update is saved.
    Saves,
    /// The owner starts again, after an orderly stop or a crash.
    Restarts,
    /// It starts again without its last record.
    Tears,
    /// The target makes a call of the catch-up.
    Follows,
    /// A call or an answer is late, lost or repeated.
    Mishaps,
    /// A move is completed.
    Flips,
    /// The target is promoted, or gives up its handover. The old owner goes on serving.
    Failures,
}

/// How a call goes. What is late may never arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// It is answered at once.
    Ok,
    /// The call is late.
    LateCall,
    /// The answer is late.
    LateAnswer,
    /// It is answered, and arrives once more.
    Twice,
}

/// One step. An owner is named by its place: 0 is the present one, 1 the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "`Bound` describes them")]
pub enum Step {
    Append,
    Deliver(usize),
    Settle(usize, usize, Settle),
    Tick,
    Save,
    Stop,
    Crash,
    Tear,
    Follow(Way),
    Flip,
    Promote,
    Ask(Way),
    GiveUp,
    CallArrives,
    AnswerArrives,
}

#[derive(Clone, Hash)]
struct Owner {
    epoch: Epoch,
    copy: Copy,
    table: Table,
}

/// See the file's description.
#[derive(Clone, Hash)]
pub struct Model {
    off: Option<Mutation>,
    left: [u8; Bound::Failures as usize + 1],
    now: MonoMs,
    owners: Vec<Owner>,
    /// The end of the capture that the present owner began with, if its move was completed.
    captured_end: Option<Offset>,
    /// A target's standby, and what it had copied when its session began.
    target: Option<(Standby, Copy)>,
    /// Each with the opening that it is meant for.
    late_call: Option<(u64, Call)>,
    late_answer: Option<(Call, Update, MonoMs)>,
    held: Vec<Lease>,
    next_record: Record,
    draws: u64,
    ledger: Ledger,
}

impl Model {
    /// An owner of so many records.
    #[must_use]
    pub fn new(records: Record, bounds: &[(Bound, u8)], off: Option<Mutation>) -> Self {
        let mut model = Self {
            off,
            left: Default::default(),
            now: MonoMs(1_000_000),
            owners: Vec::new(),
            captured_end: None,
            target: None,
            late_call: None,
            late_answer: None,
            held: Vec::new(),
            next_record: records,
            draws: 0,
            ledger: Ledger::default(),
        };
        for (bound, times) in bounds {
            model.left[*bound as usize] = *times;
        }
        let mut copy = Copy::default();
        (0..records).for_each(|record| copy.append(record, u64::MAX));
        model.open(Epoch(1), copy, None);
        model
    }

    fn draw(&mut self) -> u64 {
        self.draws += 1 << 32;
        self.draws
    }

    fn open(&mut self, epoch: Epoch, mut copy: Copy, standby: Option<Standby>) {
        let handover = match self.captured_end {
            Some(end) => Handover::Ask {
                from: NodeId(String::new()),
                epoch: Epoch(epoch.0 - 1),
                end,
            },
            None if epoch == Epoch(1) => Handover::Nothing,
            None => Handover::Promoted,
        };
        let table = Table::open(
            &mut copy,
            (&handover, standby),
            self.draw(),
            both_clocks(self.now),
            self.off,
        );
        self.ledger.opened(epoch, &table, self.now);
        self.owners.insert(0, Owner { epoch, copy, table });
        self.owners.truncate(2);
    }

    fn costs(step: Step) -> impl Iterator<Item = Bound> {
        let bound = match step {
            Step::Append => Some(Bound::Appends),
            Step::Deliver(_) => Some(Bound::Deliveries),
            Step::Settle(_, _, Settle::Extend { .. }) => Some(Bound::Extensions),
            Step::Tick => Some(Bound::Ticks),
            Step::Save => Some(Bound::Saves),
            Step::Stop | Step::Crash => Some(Bound::Restarts),
            Step::Tear => Some(Bound::Tears),
            Step::Follow(_) => Some(Bound::Follows),
            Step::Flip => Some(Bound::Flips),
            Step::Promote | Step::GiveUp => Some(Bound::Failures),
            Step::Settle(..) | Step::Ask(_) | Step::CallArrives | Step::AnswerArrives => None,
        };
        let is_mishap = matches!(step, Step::Follow(way) | Step::Ask(way) if way != Way::Ok);
        bound.into_iter().chain(is_mishap.then_some(Bound::Mishaps))
    }

    fn steps(&self) -> Vec<Step> {
        let ways = [Way::Ok, Way::LateCall, Way::LateAnswer, Way::Twice];
        let mut steps = vec![
            Step::Append,
            Step::Tick,
            Step::Save,
            Step::Stop,
            Step::Crash,
        ];
        steps.extend((self.owners[0].copy.hwm > 0).then_some(Step::Tear));
        if self.owners[0].table.asking.is_some() {
            steps.extend(ways.map(Step::Ask).into_iter().chain([Step::GiveUp]));
        } else {
            steps.extend(ways.map(Step::Follow).into_iter().chain([Step::Flip]));
            steps.extend(self.target.is_some().then_some(Step::Promote));
        }
        steps.extend(self.late_call.map(|_| Step::CallArrives));
        steps.extend(self.late_answer.is_some().then_some(Step::AnswerArrives));
        let (delay_ms, visibility_ms) = (DELAY_MS, DELAY_MS);
        let hows = [
            Settle::Ack,
            Settle::Nack { delay_ms },
            Settle::Extend { visibility_ms },
        ];
        for (at, Owner { table, copy, .. }) in self.owners.iter().enumerate() {
            let has_work = table.leases.has_work(self.now, Offset(copy.hwm));
            steps.extend(has_work.then_some(Step::Deliver(at)));
            for lease in 0..self.held.len() {
                steps.extend(hows.map(|how| Step::Settle(at, lease, how)));
            }
        }
        steps.retain(|step| Self::costs(*step).all(|bound| self.left[bound as usize] > 0));
        steps
    }

    /// Takes a step, whatever the bounds say.
    ///
    /// # Errors
    /// A verdict on a lease breaks a promise. [`Self::audit`] looks at everything else.
    pub fn take(&mut self, step: Step) -> Result<(), Violation> {
        match step {
            Step::Append => {
                self.owners[0].copy.append(self.next_record, u64::MAX);
                self.next_record += 1;
            }
            Step::Deliver(at) => self.deliver(at),
            Step::Settle(at, lease, how) => return self.settle(at, lease, how),
            Step::Tick => self.now = self.now.plus_ms(VISIBILITY_MS),
            Step::Save => self.save(1),
            Step::Stop | Step::Crash | Step::Tear => self.restart(step),
            Step::Follow(way) => {
                let call = self.session().stream.call(false);
                self.send((self.owners[0].table.opening, call), way);
            }
            Step::Flip | Step::Promote => self.flip(step == Step::Flip),
            Step::Ask(way) => {
                if let Some(asking) = &mut self.owners[0].table.asking {
                    let call = asking.stream.call(true);
                    self.send((self.owners[1].table.opening, call), way);
                }
            }
            Step::GiveUp => {
                self.owners[0].table.give_up(self.now);
                self.ledger.lost(self.owners[0].epoch, self.now);
            }
            Step::CallArrives => {
                let call = self.late_call.take().expect("a call is late");
                self.send(call, Way::Ok);
            }
            Step::AnswerArrives => {
                let answer = self.late_answer.take().expect("an answer is late");
                self.receive(&answer);
            }
        }
        Ok(())
    }

    /// Looks at every owner.
    ///
    /// # Errors
    /// The first promise that is broken.
    pub fn audit(&self) -> Result<(), Violation> {
        self.owners
            .iter()
            .try_for_each(|Owner { epoch, copy, table }| {
                self.ledger
                    .audit(*epoch, (table, copy), |_| false, self.now)
            })
    }

    fn deliver(&mut self, at: usize) {
        let Owner { epoch, copy, table } = &mut self.owners[at];
        let offset = table.leases.take(self.now, Offset(copy.hwm), 1, true)[0].from;
        let grant = table.leases.grant(offset, self.now, VISIBILITY_MS);
        let found = copy.segments.iter().find(|(at, _)| *at == offset.0);
        // A rule that is switched off can leave a lease beyond the log.
        if let (Some((_, record)), Some(grant)) = (found, grant) {
            self.held
                .push(self.ledger.granted(*epoch, (offset, record), grant));
        }
    }

    fn settle(&mut self, at: usize, held: usize, how: Settle) -> Result<(), Violation> {
        let latest = self.owners.iter().map(|owner| owner.epoch).max();
        let (Owner { epoch, table, copy }, lease) = (&mut self.owners[at], self.held[held]);
        // A frozen source leaves leases beyond its log to the next owner.
        if Some(*epoch) < latest && lease.offset.0 >= copy.hwm {
            return Ok(());
        }
        let Some(is_valid) = table.settle(lease.offset, lease.nonce, how, self.now) else {
            return Ok(());
        };
        if !matches!(how, Settle::Extend { .. }) {
            self.held.remove(held);
        }
        self.ledger
            .settled(*epoch, lease, (how, is_valid), self.now)
    }

    fn save(&mut self, updates: usize) {
        let Owner { epoch, copy, table } = &mut self.owners[0];
        if table.save(copy, updates, both_clocks(self.now)) {
            self.ledger.saved(*epoch);
        }
    }

    fn restart(&mut self, step: Step) {
        if step != Step::Crash {
            self.save(usize::MAX);
        }
        let Owner {
            epoch, mut copy, ..
        } = self.owners.remove(0);
        self.ledger.stopped(epoch, self.now);
        if step == Step::Tear {
            copy.segments.0[0].1.pop();
            copy.recover();
            self.ledger.lost(epoch, self.now);
            // The metadata's capture describes a log that is no more.
            self.captured_end = None;
        }
        self.open(epoch, copy, None);
    }

    fn capture(&self) -> Copy {
        let Owner { copy, table, .. } = &self.owners[0];
        table.capture(copy)
    }

    /// The target's standby, in a session with the owner as it runs now.
    fn session(&mut self) -> &mut Standby {
        let opening = self.owners[0].table.opening;
        if self
            .target
            .as_ref()
            .is_none_or(|(old, _)| old.session != opening)
        {
            let (old, drawn) = (self.target.take().map(|(old, _)| old), self.draw());
            self.target = Some((
                Standby::of(&self.owners[0].table, old, drawn),
                self.capture(),
            ));
        }
        &mut self.target.as_mut().expect("made above").0
    }

    fn flip(&mut self, is_completed: bool) {
        if is_completed {
            self.session();
        }
        let (standby, staged) = self.target.take().expect("there is a target");
        let copy = if is_completed { self.capture() } else { staged };
        self.captured_end = is_completed.then_some(Offset(copy.hwm));
        self.open(self.owners[0].epoch.next(), copy, Some(standby));
    }

    fn send(&mut self, (opening, call): (u64, Call), way: Way) {
        if matches!(way, Way::LateCall | Way::Twice) {
            self.late_call = Some((opening, call));
        }
        let source = self
            .owners
            .iter_mut()
            .find(|owner| owner.table.opening == opening);
        let source = source.filter(|_| way != Way::LateCall);
        match source.and_then(|source| source.table.answer(call, self.now)) {
            Some(update) if way == Way::LateAnswer => {
                self.late_answer = Some((call, update, self.now))
            }
            Some(update) => self.receive(&(call, update, self.now)),
            None => {}
        }
    }

    fn receive(&mut self, (call, update, sent): &(Call, Update, MonoMs)) {
        let Owner { epoch, table, .. } = &mut self.owners[0];
        let is_taken = match &mut self.target {
            _ if call.handover => table.take_over(*call, update, self.now),
            Some((standby, _)) => standby.answered(*call, update, self.now),
            None => false,
        };
        if is_taken {
            self.ledger.delayed(self.now.since(*sent));
            if call.handover && table.asking.is_none() {
                self.ledger.handed_over(*epoch);
            }
        }
    }
}

/// A model's name and bounds.
pub type Bounds = (&'static str, &'static [(Bound, u8)]);

/// The models of the suite.
pub const MODELS: &[Bounds] = {
    use Bound::*;
    &[
        (
            "torn tails",
            &[
                (Deliveries, 2),
                (Appends, 1),
                (Tears, 1),
                (Restarts, 1),
                (Saves, 1),
            ],
        ),
        (
            "restarts",
            &[
                (Deliveries, 3),
                (Extensions, 1),
                (Ticks, 1),
                (Saves, 1),
                (Restarts, 1),
            ],
        ),
        (
            "long saves",
            &[(Deliveries, 3), (Appends, 1), (Saves, 1), (Restarts, 1)],
        ),
        (
            "sessions",
            &[
                (Deliveries, 2),
                (Appends, 1),
                (Tears, 1),
                (Follows, 1),
                (Flips, 1),
            ],
        ),
        (
            "failures",
            &[(Deliveries, 3), (Appends, 1), (Follows, 2), (Failures, 1)],
        ),
        (
            "calls",
            &[
                (Deliveries, 2),
                (Ticks, 1),
                (Follows, 2),
                (Mishaps, 1),
                (Flips, 1),
            ],
        ),
        (
            "handovers",
            &[
                (Deliveries, 2),
                (Mishaps, 1),
                (Restarts, 1),
                (Failures, 1),
                (Flips, 1),
            ],
        ),
        (
            "saved handovers",
            &[
                (Deliveries, 2),
                (Appends, 1),
                (Saves, 1),
                (Restarts, 1),
                (Flips, 1),
            ],
        ),
        (
            "there and back",
            &[(Deliveries, 3), (Extensions, 1), (Ticks, 1), (Flips, 2)],
        ),
    ]
};

/// Explores a model breadth first, and returns the number of its states.
///
/// # Errors
/// A broken promise, and the shortest way to it.
pub fn explore(
    (_, bounds): Bounds,
    off: Option<Mutation>,
) -> Result<usize, (Violation, Vec<Step>)> {
    let mut known = HashSet::new();
    let mut open = VecDeque::from([(Model::new(2, bounds, off), Vec::new())]);
    while let Some((model, way)) = open.pop_front() {
        for step in model.steps() {
            let (mut next, way) = (model.clone(), || [&way[..], &[step]].concat());
            Model::costs(step).for_each(|bound| next.left[bound as usize] -= 1);
            next.take(step).map_err(|violation| (violation, way()))?;
            if known.insert(Hash128::of(&next)) {
                next.audit().map_err(|violation| (violation, way()))?;
                open.push_back((next, way()));
            }
        }
    }
    Ok(known.len())
}
