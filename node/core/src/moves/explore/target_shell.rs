//! The target's shell of a walk, which performs the worker's effects and injects faults.

use super::calls::usize_of;
use super::world::{Copy, Staging, Worker, World, segment};
use crate::defaults::FORCE_PROMOTE_AFTER_MS;
use crate::ids::{CopyId, DeathGeneration, HandoffId, MonoMs, Offset, RaftIndex};
use crate::meta::{Assignment, MemberStatus, Reply};
use crate::moves::source::MoveSourceInput;
use crate::moves::target::{
    ConfirmedAssignment, InboundMoveEffect, InboundMoveInput, InboundMoveMachine,
    InstalledCopyAtStartup, OwnerLiveness, ProposeOutcome,
};

impl World {
    /// Passes applied metadata to the running worker, or starts the worker that the metadata calls
    /// for.
    pub(super) fn worker_applied(
        &mut self,
        at: usize,
        index: RaftIndex,
        assignment: Option<Assignment>,
    ) {
        if self.nodes[at].worker.is_some() {
            self.feed_worker(
                at,
                InboundMoveInput::AssignmentApplied {
                    index,
                    assignment: assignment.clone(),
                },
            );
        }
        self.watch_owner(at, assignment.as_ref());
        if self.nodes[at].worker.is_none() {
            self.start_worker(at, index, assignment.as_ref());
        }
    }

    fn start_worker(&mut self, at: usize, index: RaftIndex, assignment: Option<&Assignment>) {
        let node = &self.nodes[at];
        let marked = node.copies.iter().find(|(_, copy)| copy.mark.is_some());
        let machine = if let Some((epoch, copy)) = marked {
            let found = InstalledCopyAtStartup {
                copy: self.copy_id(*epoch),
                mark: copy.mark.expect("found by it"),
                end: Offset(copy.records.len() as u64),
                hwm: Offset(copy.hwm as u64),
            };
            InboundMoveMachine::resume_from_installed_copy(
                node.id.clone(),
                found,
                index,
                assignment,
            )
        } else {
            let Some(view) = assignment else { return };
            let Some(target) = view.target.as_ref().filter(|t| t.node == node.id) else {
                return;
            };
            InboundMoveMachine::new(node.id.clone(), self.key, target.move_id, index, view)
        };
        self.nodes[at].worker = Some(Worker {
            machine,
            pending: None,
            due: MonoMs(0),
            interrupted: false,
        });
        self.feed_worker(at, InboundMoveInput::Start);
    }

    fn watch_owner(&mut self, at: usize, assignment: Option<&Assignment>) {
        let state = &self.versions[self.nodes[at].applied];
        let dead = assignment
            .and_then(|a| state.members.get(&a.owner))
            .filter(|m| m.status == MemberStatus::Dead)
            .map(|m| m.deaths.0);
        let known = self.nodes[at].owner_dead;
        match (dead, known) {
            (Some(deaths), Some((seen, _))) if seen == deaths => {}
            (Some(deaths), _) => self.nodes[at].owner_dead = Some((deaths, self.now)),
            (None, _) => {
                self.nodes[at].owner_dead = None;
                self.feed_worker(at, InboundMoveInput::OwnerAlive);
            }
        }
    }

    pub(super) fn tick_worker(&mut self, at: usize) {
        if let Some((deaths, since)) = self.nodes[at].owner_dead
            && self.now.since(since) >= FORCE_PROMOTE_AFTER_MS
        {
            let deaths = DeathGeneration(deaths);
            self.feed_worker(at, InboundMoveInput::OwnerDeadLongEnough { deaths });
        }
        if self.nodes[at].up
            && let Some(worker) = &self.nodes[at].worker
            && matches!(worker.pending, Some(InboundMoveEffect::Wait { .. }))
            && worker.due <= self.now
        {
            self.feed_worker(at, InboundMoveInput::Timer);
        }
    }

    pub(super) fn feed_worker(&mut self, at: usize, input: InboundMoveInput) {
        let now = self.now;
        let Some(worker) = &mut self.nodes[at].worker else {
            return;
        };
        let mut ended = false;
        for effect in worker.machine.step(input) {
            match effect {
                InboundMoveEffect::Log(_) => {}
                InboundMoveEffect::Interrupt => worker.interrupted = true,
                InboundMoveEffect::Done { .. } => ended = true,
                InboundMoveEffect::Wait { ms } => {
                    worker.due = now.plus_ms(ms);
                    worker.pending = Some(InboundMoveEffect::Wait { ms });
                    worker.interrupted = false;
                }
                other => {
                    worker.pending = Some(other);
                    worker.interrupted = false;
                }
            }
        }
        if ended {
            self.nodes[at].worker = None;
        }
    }

    /// Delivers the answer to a Freeze call, unless the answer is lost or the caller has stopped
    /// waiting.
    pub(super) fn freeze_answered(
        &mut self,
        source: usize,
        id: HandoffId,
        input: InboundMoveInput,
    ) {
        if self.faults && self.rng.chance(10) {
            return;
        }
        for at in 0..self.nodes.len() {
            let waits = self.nodes[at].worker.as_ref().is_some_and(|w| {
                w.pending == Some(InboundMoveEffect::FreezeSource { handoff_id: id })
            });
            if waits && self.is_connected(at) && self.is_connected(source) {
                self.answer(at, input.clone());
            }
        }
    }

    fn answer(&mut self, at: usize, input: InboundMoveInput) {
        if let Some(worker) = &mut self.nodes[at].worker {
            worker.pending = None;
        }
        self.feed_worker(at, input);
    }

    /// Performs the worker's pending effect.
    pub(super) fn worker_step(&mut self, at: usize) {
        if !self.nodes[at].up || self.nodes[at].stalled {
            return;
        }
        let Some(worker) = &mut self.nodes[at].worker else {
            return;
        };
        if worker.interrupted && self.rng.chance(80) {
            self.answer(at, InboundMoveInput::Interrupted);
            return;
        }
        let Some(effect) = worker.pending.clone() else {
            return;
        };
        if self.faults && self.rng.chance(2) && self.fail_locally(at, &effect) {
            return;
        }
        if let Some(input) = self.carry_out(at, effect) {
            self.answer(at, input);
        }
    }

    fn fail_locally(&mut self, at: usize, effect: &InboundMoveEffect) -> bool {
        let local = matches!(
            effect,
            InboundMoveEffect::CheckLocal
                | InboundMoveEffect::OpenStaging
                | InboundMoveEffect::PrepareInstall { .. }
                | InboundMoveEffect::FinishStaging { .. }
                | InboundMoveEffect::Install { .. }
                | InboundMoveEffect::RollBack { .. }
                | InboundMoveEffect::Serve { .. }
        );
        if !local {
            return false;
        }
        // A rename may have happened even though the sync of its directory failed.
        if matches!(effect, InboundMoveEffect::Install { .. }) && self.rng.chance(50) {
            self.carry_out(at, effect.clone());
        }
        self.answer(at, InboundMoveInput::Failed { why: "disk".into() });
        true
    }

    fn carry_out(&mut self, at: usize, effect: InboundMoveEffect) -> Option<InboundMoveInput> {
        match effect {
            InboundMoveEffect::Wait { .. } => None,
            InboundMoveEffect::CheckLocal => Some(match self.nodes[at].copies.keys().next() {
                Some(epoch) => InboundMoveInput::LocalOccupied {
                    copy: self.copy_id(*epoch),
                },
                None => InboundMoveInput::LocalClear,
            }),
            InboundMoveEffect::OpenStaging => Some(self.open_staging(at)),
            InboundMoveEffect::SetAside { .. } | InboundMoveEffect::ResetStaging { .. } => {
                let move_id = self.worker_move(at);
                self.nodes[at].staging = Some(Staging {
                    move_id,
                    ..Staging::default()
                });
                Some(self.staging_ready(at))
            }
            InboundMoveEffect::TrimStaging { .. } => Some(self.staging_ready(at)),
            InboundMoveEffect::OpenSource
            | InboundMoveEffect::RefreshSource
            | InboundMoveEffect::SteerSource(_) => self.ask_source(at, &effect),
            InboundMoveEffect::CheckPrefixes { staged } => self.check_prefixes(at, &staged),
            InboundMoveEffect::CopyRanges {
                ranges,
                renew,
                report,
                ..
            } => Some(self.copy(at, &ranges, renew, report)),
            InboundMoveEffect::PrepareInstall { report, .. } => {
                if let Some(staging) = &mut self.nodes[at].staging {
                    staging.report = Some(report);
                }
                Some(InboundMoveInput::InstallPrepared)
            }
            InboundMoveEffect::Propose(command) => {
                let reply = self.propose_from(at, command);
                Some(InboundMoveInput::Proposed(match reply {
                    None => ProposeOutcome::NotProposed,
                    Some(None) => ProposeOutcome::Unknown,
                    Some(Some(Reply::Done { index })) => ProposeOutcome::Done { index },
                    Some(Some(Reply::Refused { refusal })) => ProposeOutcome::Refused(refusal),
                }))
            }
            InboundMoveEffect::FreezeSource { handoff_id } => self.ask_freeze(at, handoff_id),
            InboundMoveEffect::FinishStaging {
                capture,
                mark,
                next,
            } => Some(self.finish(at, &capture, mark, next)),
            InboundMoveEffect::Install { next } => Some(self.install(at, next)),
            InboundMoveEffect::QueryBarrier => Some(self.barrier(at)),
            InboundMoveEffect::RollBack { copy } => Some(self.roll_back(at, copy)),
            InboundMoveEffect::Serve { copy } => {
                self.catch_up(at);
                let serves = self.nodes[at]
                    .source
                    .as_ref()
                    .is_some_and(|s| s.side.partition_copy_id() == copy);
                Some(if serves {
                    InboundMoveInput::Serving
                } else {
                    InboundMoveInput::Failed {
                        why: "not yet".into(),
                    }
                })
            }
            InboundMoveEffect::CloseSource => {
                let move_id = self.worker_move(at);
                let call = MoveSourceInput::CloseSession { move_id };
                if let Some(source) = self.reach(at) {
                    self.feed_source(source, call);
                }
                Some(InboundMoveInput::SourceClosed)
            }
            InboundMoveEffect::Interrupt
            | InboundMoveEffect::Log(_)
            | InboundMoveEffect::Done { .. } => None,
        }
    }

    pub(super) fn worker_move(&self, at: usize) -> crate::ids::MoveId {
        self.nodes[at]
            .worker
            .as_ref()
            .map(|w| w.machine.move_id())
            .expect("asked for by a worker")
    }

    fn finish(
        &mut self,
        at: usize,
        capture: &crate::manifest::Manifest,
        mark: crate::manifest::InstallMark,
        next: CopyId,
    ) -> InboundMoveInput {
        let bad = self.faults && self.rng.chance(3);
        let staging = self.nodes[at].staging.as_mut().expect("open");
        if bad || segment(&staging.records) != capture.segments {
            return InboundMoveInput::Mismatch {
                why: "digest".into(),
            };
        }
        let copy = Copy {
            records: staging.records.clone(),
            hwm: usize_of(capture.hwm.0),
            mark: Some(mark),
        };
        self.nodes[at].staging = None;
        self.nodes[at].copies.insert(next.epoch, copy);
        InboundMoveInput::Finished
    }

    fn install(&mut self, at: usize, next: CopyId) -> InboundMoveInput {
        let node = &mut self.nodes[at];
        assert!(
            node.copies.is_empty(),
            "R1: an install beside a real copy of the partition"
        );
        // The staging stays open for the tail.
        let staging = node.staging.as_ref().expect("prepared before");
        node.copies.insert(
            next.epoch,
            Copy {
                records: staging.records.clone(),
                hwm: 0,
                mark: Some(crate::manifest::InstallMark::no_capture(staging.move_id)),
            },
        );
        InboundMoveInput::Installed
    }

    fn roll_back(&mut self, at: usize, copy: CopyId) -> InboundMoveInput {
        let move_id = self.worker_move(at);
        if let Some(stored) = self.nodes[at].copies.remove(&copy.epoch) {
            assert!(
                stored.mark.is_some(),
                "R2: a served copy is never taken back"
            );
            self.count.rollbacks += 1;
            self.nodes[at].staging = Some(Staging {
                move_id,
                durable: stored.records.len(),
                records: stored.records,
                report: None,
            });
        }
        InboundMoveInput::RolledBack
    }

    fn barrier(&mut self, at: usize) -> InboundMoveInput {
        if !self.is_connected(at) || (self.faults && self.rng.chance(10)) {
            return InboundMoveInput::Barrier(None);
        }
        self.catch_up(at);
        let assignment = self.view().clone();
        let owner = self
            .last()
            .members
            .get(&assignment.owner)
            .map(|m| OwnerLiveness {
                status: m.status,
                deaths: m.deaths,
            });
        InboundMoveInput::Barrier(Some(ConfirmedAssignment {
            assignment: Some(assignment),
            owner,
        }))
    }
}
