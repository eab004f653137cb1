//! The mover: workers of moves into a node, and what the world does for them.
//!
//! Invariants: one operation at a time, each answered by exactly one input; a start
//! that finds an installed copy with its mark begins there (R3).

use super::{Part, Worker, World};
use crate::action::How;
use crate::mutation::Mutation;
use narad_core::defaults::FORCE_PROMOTE_AFTER_MS;
use narad_core::ids::Offset;
use narad_core::moves::target::{
    ConfirmedAssignment, InboundMoveEffect, InboundMoveInput, InboundMoveMachine, MovePhase,
    OwnerLiveness, ProposeOutcome,
};
use narad_core::moves::{DeadOwnerTimer, InstalledCopyAtStartup, MoveOutcome};

impl World {
    /// Tells the worker what is applied, or starts the one that is wanted.
    pub(crate) fn follow_worker(&mut self, n: usize, p: usize) {
        let index = self.nodes[n].applied;
        let assignment = self.view_of(n, p).cloned();
        self.feed_worker(
            n,
            p,
            InboundMoveInput::AssignmentApplied { index, assignment },
        );
        self.watch_owner(n, p);
        self.start_worker(n, p);
    }

    fn start_worker(&mut self, n: usize, p: usize) {
        let node = &self.nodes[n];
        let part: &Part = &node.parts[p];
        if !node.up || !node.confirmed || node.removed || part.worker.is_some() {
            return;
        }

        let index = node.applied;
        let view = self.view_of(n, p);
        let marked = part.copies.iter().find(|(_, copy)| copy.mark.is_some());
        let machine = match marked {
            Some((epoch, copy)) if part.found => {
                let found = InstalledCopyAtStartup {
                    copy: self.copy_id(p, *epoch),
                    mark: copy.mark.expect("looked for"),
                    end: Offset(copy.end()),
                    hwm: Offset(copy.hwm),
                };
                InboundMoveMachine::resume_from_installed_copy(node.id.clone(), found, index, view)
            }
            _ => {
                let Some(view) = view else { return };
                let Some(target) = view.target.as_ref().filter(|t| t.node == node.id) else {
                    return;
                };
                InboundMoveMachine::new(node.id.clone(), self.keys[p], target.move_id, index, view)
            }
        };

        let part = self.part(n, p);
        part.found = false;
        if part.told.as_ref().map(|told| told.move_id) != Some(machine.move_id()) {
            part.owed = Default::default();
        }
        part.worker = Some(Worker {
            machine,
            watch: DeadOwnerTimer::new(FORCE_PROMOTE_AFTER_MS),
            pending: None,
            interrupted: false,
            asked: false,
            tail: None,
        });

        self.watch_owner(n, p);
        self.feed_worker(n, p, InboundMoveInput::Start);
    }

    /// What this node's clock says of the owner's death.
    pub(crate) fn watch_owner(&mut self, n: usize, p: usize) {
        let key = self.keys[p];
        let now = self.now;
        let version = self.state_of(n).clone();
        let Some(worker) = &mut self.part(n, p).worker else {
            return;
        };
        if let Some(input) = worker.watch.observe_metadata(key, &version.state, now) {
            self.feed_worker(n, p, input);
        }
    }

    pub(crate) fn feed_worker(&mut self, n: usize, p: usize, input: InboundMoveInput) {
        if self.nodes[n].parts[p].worker.is_none() {
            return;
        }
        self.note_heard(n, p, &input);

        let worker = self.part(n, p).worker.as_mut().expect("looked at above");
        let mut ended = None;
        let mut pauses = false;
        for effect in worker.machine.step(input) {
            match effect {
                InboundMoveEffect::Log(_) => {}
                InboundMoveEffect::Interrupt => worker.interrupted = true,
                InboundMoveEffect::Done { outcome } => ended = Some(outcome),
                wanted => {
                    pauses = matches!(wanted, InboundMoveEffect::Wait { .. });
                    worker.pending = Some(wanted);
                    worker.interrupted = false;
                    worker.asked = false;
                }
            }
        }
        if pauses {
            self.sync_before_pause(n, p);
        }

        let Some(outcome) = ended else { return };
        let has_staging = self.nodes[n].parts[p].staging.is_some();
        let keep_told = has_staging || outcome == MoveOutcome::Stopped || self.off(Mutation::R12);
        let part = self.part(n, p);
        part.worker = None;
        if !keep_told {
            part.told = None;
        }
        if outcome != MoveOutcome::Stopped {
            part.owed = Default::default();
        }
        self.start_worker(n, p);
    }

    /// The answer to the outstanding operation.
    pub(crate) fn answer(&mut self, n: usize, p: usize, input: InboundMoveInput) {
        if let Some(worker) = &mut self.part(n, p).worker {
            worker.pending = None;
            worker.interrupted = false;
            worker.asked = false;
        }
        self.feed_worker(n, p, input);
    }

    /// Carries out what the worker asked for.
    pub(crate) fn work(&mut self, n: usize, p: usize, how: How) {
        let Some(worker) = &self.nodes[n].parts[p].worker else {
            return;
        };
        let Some(effect) = worker.pending.clone() else {
            return;
        };
        if let Some(input) = self.carry_out(n, p, effect, how) {
            self.answer(n, p, input);
        }
    }

    fn carry_out(
        &mut self,
        n: usize,
        p: usize,
        effect: InboundMoveEffect,
        how: How,
    ) -> Option<InboundMoveInput> {
        let writes = matches!(
            effect,
            InboundMoveEffect::CopyRanges { .. }
                | InboundMoveEffect::TrimStaging { .. }
                | InboundMoveEffect::PrepareInstall { .. }
                | InboundMoveEffect::FinishStaging { .. }
        );
        let fails = how == How::Fail && !matches!(effect, InboundMoveEffect::Propose(_));
        if writes && matches!(how, How::Fail | How::Half | How::FailDone | How::Corrupt) {
            self.part(n, p).owed.lose_staged();
        }

        if let Some(staging) = &mut self.part(n, p).staging {
            staging.failed |= fails && writes;
            if staging.failed && writes {
                return Some(failed("an earlier write failed"));
            }
        }
        if fails {
            return Some(failed("the disk"));
        }

        match effect {
            InboundMoveEffect::CheckLocal => Some(self.check_local(n, p)),
            InboundMoveEffect::OpenStaging => Some(self.open_staging(n, p)),
            InboundMoveEffect::SetAside { .. } => Some(self.start_over(n, p, true)),
            InboundMoveEffect::RescueStaging(divergence) => {
                self.rescue(n, p, divergence.from);
                Some(self.start_over(n, p, false))
            }
            InboundMoveEffect::ResetStaging { .. } => Some(self.start_over(n, p, false)),
            InboundMoveEffect::TrimStaging { keep } => Some(self.trim(n, p, &keep)),
            InboundMoveEffect::OpenSource => Some(self.ask_source(n, p, true, how)),
            InboundMoveEffect::RefreshSource => Some(self.ask_source(n, p, false, how)),
            InboundMoveEffect::SteerSource(steer) => Some(self.ask_steering(n, p, steer, how)),
            InboundMoveEffect::CheckPrefixes { staged } => {
                Some(self.check_prefixes(n, p, &staged, how))
            }
            InboundMoveEffect::CopyRanges { ranges, renew, .. } => {
                Some(self.copy(n, p, &ranges, renew, how))
            }
            InboundMoveEffect::PrepareInstall { .. } if how == How::Late => {
                Some(InboundMoveInput::WaitedForPermit)
            }
            // It takes so long that the worker looks at the tail again, and prepares twice.
            InboundMoveEffect::PrepareInstall { missing, .. } if how == How::Twice => {
                self.prepare_install(n, p, &missing, How::Ok);
                Some(InboundMoveInput::InstallPrepared { us: u64::MAX })
            }
            InboundMoveEffect::PrepareInstall { missing, .. } => {
                self.prepare_install(n, p, &missing, how);
                Some(InboundMoveInput::InstallPrepared { us: 0 })
            }
            InboundMoveEffect::Propose(command) => Some(self.propose_flip(n, p, command, how)),
            InboundMoveEffect::FreezeSource { handoff_id } => {
                self.ask_freeze(n, p, handoff_id, how)
            }
            InboundMoveEffect::FinishStaging {
                capture,
                mark,
                next,
            } => Some(self.finish_staging(n, p, capture, mark, next.epoch, how)),
            InboundMoveEffect::Install { next } => Some(self.install(n, p, next.epoch, how)),
            InboundMoveEffect::QueryBarrier => Some(self.barrier(n, p, how)),
            InboundMoveEffect::RollBack { copy } => Some(self.roll_back(n, p, copy.epoch)),
            InboundMoveEffect::Serve { copy } => Some(self.serve(n, p, copy.epoch)),
            InboundMoveEffect::CloseSource => Some(self.close_source(n, p, how)),
            InboundMoveEffect::Wait { .. } => Some(InboundMoveInput::Timer),
            InboundMoveEffect::Interrupt
            | InboundMoveEffect::Log(_)
            | InboundMoveEffect::Done { .. } => None,
        }
    }

    fn propose_flip(
        &mut self,
        n: usize,
        p: usize,
        command: narad_core::meta::Command,
        how: How,
    ) -> InboundMoveInput {
        use narad_core::meta::Command;
        let flip = matches!(
            command,
            Command::CompleteMove { .. } | Command::ForcePromote { .. }
        );
        let outcome = self.propose(n, command, how);
        if flip && outcome == ProposeOutcome::Unknown && self.off(Mutation::UnknownIsRejected) {
            self.part(n, p).rejected = true;
        }
        InboundMoveInput::Proposed(outcome)
    }

    fn barrier(&mut self, n: usize, p: usize, how: How) -> InboundMoveInput {
        if !self.to_leader(n) || how == How::Lost {
            return InboundMoveInput::Barrier(None);
        }

        let mut assignment = self.view(p).cloned();
        if !std::mem::take(&mut self.part(n, p).rejected) {
            self.catch_up(n);
        } else {
            // A rule switched off: no answer counts as a refusal.
            let epoch = self.nodes[n].parts[p]
                .worker
                .as_ref()
                .map(|worker| worker.machine.source_epoch());
            if let (Some(view), Some(epoch)) = (&mut assignment, epoch) {
                view.epoch = epoch;
                view.ended.retain(|ended| ended.epoch < epoch);
                view.target = None;
            }
        }

        let members = &self.last().members;
        let owner = assignment
            .as_ref()
            .and_then(|a| members.get(&a.owner))
            .map(|m| OwnerLiveness {
                status: m.status,
                deaths: m.deaths,
            });
        InboundMoveInput::Barrier(Some(ConfirmedAssignment { assignment, owner }))
    }

    fn serve(&mut self, n: usize, p: usize, epoch: narad_core::ids::Epoch) -> InboundMoveInput {
        if self.to_leader(n) {
            self.catch_up(n);
        }
        self.open_source(n, p);
        let serves = self.nodes[n].parts[p]
            .source
            .as_ref()
            .is_some_and(|source| source.side.partition_copy_id().epoch == epoch);
        if serves {
            InboundMoveInput::Serving
        } else {
            failed("not served yet")
        }
    }

    /// Whether some worker is about to make its move known, or has.
    pub fn flip_asked(&self) -> bool {
        let late = |phase| {
            matches!(
                phase,
                MovePhase::Finalizing
                    | MovePhase::Flipping
                    | MovePhase::Unknown
                    | MovePhase::RollingBack
                    | MovePhase::TakingOver
            )
        };
        (0..self.nodes.len())
            .any(|n| (0..self.keys.len()).any(|p| self.phase(n, p).is_some_and(late)))
    }

    /// The phase of the move into a node, if one runs.
    pub fn phase(&self, n: usize, p: usize) -> Option<MovePhase> {
        let worker = self.nodes[n].parts[p].worker.as_ref()?;
        Some(worker.machine.progress().phase)
    }
}

pub(crate) fn failed(why: &str) -> InboundMoveInput {
    InboundMoveInput::Failed { why: why.into() }
}
