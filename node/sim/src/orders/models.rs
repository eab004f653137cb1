//! The steps of purge and pause, and the bounds within which they are explored.
//!
//! What this file keeps true: a step is offered only where the node could take it.

use super::{HEIR, Model, NOW, Owner, Phase, SIBLING, SOURCE, Step};
use crate::check::Violation;
use crate::mutation::Mutation;
use crate::search::{Bounded, Found, search};
use narad_core::ids::Offset;

/// Something that a model lets happen a number of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    /// A record for the first partition is acknowledged by its owner, or accepted by the WAL.
    Produces,
    /// A record is appended to the WAL again, for the sibling.
    Reroutes,
    /// The WAL starts again from its last checkpoint.
    WalCrashes,
    /// A record is reserved, and granted when it has been read.
    Deliveries,
    /// An operator gives the first record back.
    GiveBacks,
    /// An owner starts again, after an orderly stop or a crash.
    Restarts,
    /// The second node copies the first partition and its table.
    CatchUps,
    /// A move is frozen and completed.
    Moves,
    /// The heir gives up its handover, or is promoted.
    Failures,
    /// What a promotion has left behind goes into the WAL.
    Salvages,
    /// A purge begins.
    Purges,
    /// A pause is committed.
    Pauses,
}

/// A model's name and bounds.
pub type Setup = (&'static str, &'static [(Bound, u8)]);

/// The models of the suite.
#[rustfmt::skip]
pub const MODELS: &[Setup] = {
    use Bound::*;
    &[
        ("reroutes", &[(Purges, 1), (Produces, 3), (Reroutes, 2), (Restarts, 1)]),
        ("leases", &[(Purges, 1), (Produces, 1), (Deliveries, 2), (GiveBacks, 1), (Restarts, 2)]),
        ("moves", &[(Purges, 1), (Produces, 2), (Reroutes, 1), (Moves, 1)]),
        ("leases in moves", &[(Purges, 1), (Produces, 1), (Deliveries, 1), (Moves, 1)]),
        ("restarts in moves", &[(Purges, 1), (Produces, 1), (Restarts, 2), (Moves, 1), (Failures, 1)]),
        ("promotions", &[(Purges, 1), (Produces, 3), (Reroutes, 1), (CatchUps, 1), (Failures, 1)]),
        ("pauses", &[(Pauses, 1), (Produces, 1), (Deliveries, 2), (Restarts, 1), (Moves, 1)]),
        ("salvages", &[(Purges, 1), (Produces, 2), (CatchUps, 1), (Failures, 1), (Salvages, 1)]),
        ("crashes of the WAL", &[(Purges, 1), (Produces, 2), (Reroutes, 1), (WalCrashes, 1)]),
    ]
};

impl Model {
    fn steps_of_records(&self, steps: &mut Vec<Step>) {
        use Step::*;
        let next = self.wal.get(self.dispatched).map(|(_, to)| *to);
        let is_asked = matches!(self.purge, Phase::Flushing(..));
        steps.push(Accept);
        steps.extend((!self.is_frozen).then_some(Produce));
        steps.extend(
            next.filter(|to| *to == SIBLING || !self.is_frozen)
                .map(|_| Dispatch),
        );
        steps.extend((next == Some(SOURCE)).then_some(Reroute));
        steps.extend((self.dispatched > self.checkpoint && !is_asked).then_some(CrashWal));
        for (at, owner) in self.owners.iter().enumerate() {
            let has_work = owner.table.leases.has_work(NOW, Offset(owner.copy.hwm));
            match owner.reserved {
                Some(_) => steps.push(Grant(at)),
                None => steps.extend((owner.serves && has_work).then_some(Reserve(at))),
            }
            if owner.copy.hwm > 0 {
                steps.extend([Stop(at), Crash(at)]);
                steps.extend(owner.takes_orders().then_some(GiveBack(at)));
            }
        }
    }

    fn steps_of_moves(&self, steps: &mut Vec<Step>) {
        use Step::*;
        match self.owners.get(HEIR) {
            Some(heir) if heir.table.asking.is_some() => {
                steps.extend((!self.is_source_gone).then_some(Ask));
                steps.push(GiveUp);
            }
            Some(_) => steps.extend((!self.unsalvaged.is_empty()).then_some(Salvage)),
            None => {
                steps.extend(if self.is_frozen {
                    &[Flip][..]
                } else {
                    &[CatchUp, Freeze]
                });
                steps.extend(self.target.is_some().then_some(Promote));
            }
        }
    }

    fn steps_of_orders(&self, steps: &mut Vec<Step>) {
        use Step::{Flushed, Learn, Obey, Pause, Paused, ReadEnds, TimeOut};
        steps.extend([Learn(SOURCE), Learn(SIBLING), Pause]);
        steps.extend((0..2).filter(|node| self.orders[*node].is_some()).map(Obey));
        match self.purge {
            Phase::NotBegun => steps.push(Step::Purge),
            Phase::Flushing(end, _) => steps.extend((self.dispatched >= end).then_some(Flushed)),
            Phase::Ordering(_) if self.orders == [None; 2] => steps.push(ReadEnds),
            Phase::Ordering(_) => steps.push(TimeOut),
            Phase::Succeeded | Phase::Failed => {}
        }
        // The answer waits until the owners have applied the pause, and for the reads of those that take orders.
        let follows = |owner: &Owner| {
            let waits = owner.takes_orders() && !self.is_off(Mutation::PauseSkipsReads);
            owner.table.leases.policy().paused && !(waits && owner.reserved.is_some())
        };
        let owners = [self.owner_of(SOURCE), SIBLING].map(|at| &self.owners[at]);
        if self.pause == Some(false) && owners.into_iter().all(follows) {
            let is_handed_over = owners[0].table.asking.is_none();
            steps.extend(
                (is_handed_over || self.is_off(Mutation::PauseBeforeHandover)).then_some(Paused),
            );
        }
    }
}

impl Bounded for Model {
    type Step = Step;
    type Bound = Bound;

    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        self.steps_of_records(&mut steps);
        self.steps_of_moves(&mut steps);
        self.steps_of_orders(&mut steps);
        steps
    }

    fn cost(step: Step) -> Option<Bound> {
        use Step::*;
        Some(match step {
            Produce | Accept => Bound::Produces,
            Reroute => Bound::Reroutes,
            CrashWal => Bound::WalCrashes,
            Reserve(_) => Bound::Deliveries,
            GiveBack(_) => Bound::GiveBacks,
            Stop(_) | Crash(_) => Bound::Restarts,
            CatchUp => Bound::CatchUps,
            Freeze => Bound::Moves,
            GiveUp | Promote => Bound::Failures,
            Salvage => Bound::Salvages,
            Purge => Bound::Purges,
            Pause => Bound::Pauses,
            Dispatch | Grant(_) | Flip | Ask | Learn(_) => return None,
            Flushed | ReadEnds | Obey(_) | TimeOut | Paused => return None,
        })
    }

    fn step(&mut self, step: Step) -> Result<(), Violation> {
        match step {
            Step::Produce => {
                let record = self.acknowledge();
                self.append(SOURCE, record);
            }
            Step::Accept => {
                let record = self.acknowledge();
                self.wal.push((record, SOURCE));
            }
            Step::Dispatch => {
                let (record, partition) = self.wal[self.dispatched];
                self.append(partition, record);
                self.dispatched += 1;
            }
            Step::Reroute => {
                self.wal.push((self.wal[self.dispatched].0, SIBLING));
                self.reroutes += 1;
                self.dispatched += 1;
            }
            Step::CrashWal => self.dispatched = self.checkpoint,
            Step::Reserve(at) => self.reserve(at),
            Step::Grant(at) => return self.grant(at),
            Step::GiveBack(at) => {
                // A refusal changes nothing.
                let _ = (self.owners[at].table.leases).give_back_by_order(Offset(0), NOW);
            }
            Step::Stop(at) => self.restart(at, true),
            Step::Crash(at) => self.restart(at, false),
            Step::CatchUp | Step::Freeze => {
                self.catch_up();
                self.is_frozen = step == Step::Freeze;
            }
            Step::Flip => self.flip(true),
            Step::Ask => self.ask(),
            Step::GiveUp => {
                self.owners[HEIR].table.give_up(NOW);
                self.lose_source();
            }
            Step::Promote => {
                self.flip(false);
                self.lose_source();
            }
            Step::Salvage => {
                let salvaged = self.unsalvaged.drain(..);
                self.wal.extend(salvaged.map(|record| (record, SOURCE)));
            }
            Step::Learn(node) => self.learn(node),
            Step::Purge
                if !self.unsalvaged.is_empty() && !self.is_off(Mutation::PurgeBeforeSalvage) =>
            {
                self.purge = Phase::Failed
            }
            Step::Purge => {
                self.known_owner = self.owner_of(SOURCE);
                self.look_at_wal();
            }
            Step::Flushed => self.flushed(),
            Step::ReadEnds => self.read_ends(),
            Step::Obey(node) => self.obey(node),
            Step::TimeOut => self.purge = Phase::Failed,
            Step::Pause => self.pause = Some(false),
            Step::Paused => self.pause = Some(true),
        }
        Ok(())
    }
}

/// Explores a model breadth first.
///
/// # Errors
/// A broken promise, and the shortest way to it.
pub fn explore((_, bounds): Setup, off: Option<Mutation>) -> Found<Step> {
    search([Model::new(off)], bounds, Model::audit)
}
