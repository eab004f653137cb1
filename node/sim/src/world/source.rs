//! The owner's shell: opening a copy, feeding the real owner's side, carrying out its effects.
//!
//! Invariants: the applied metadata is fed before anything else is asked; a copy of
//! an ended epoch is closed only when nothing is in flight (R8).

use super::{Source, World};
use crate::action::How;
use crate::disk::acks;
use crate::mutation::Mutation;
use narad_core::ids::{CopyId, Epoch, HandoffId, MonoMs};
use narad_core::manifest::Manifest;
use narad_core::meta::{Assignment, Command};
use narad_core::moves::target::{InboundMoveEffect, InboundMoveInput, ProposeOutcome};
use narad_core::moves::{MoveSourceEffect, MoveSourceInput, MoveSourceMachine};
use narad_core::reclaim::partition_log_was_created;

impl World {
    /// The identity of a copy.
    pub fn copy_id(&self, p: usize, epoch: Epoch) -> CopyId {
        CopyId {
            key: self.keys[p],
            epoch,
        }
    }

    /// Opens the copy that the applied metadata gives to this node, once the start is confirmed.
    pub(crate) fn open_source(&mut self, n: usize, p: usize) {
        let node = &self.nodes[n];
        if !node.up || !node.confirmed || node.removed {
            return;
        }
        let Some(view) = self.view_of(n, p).filter(|a| a.owner == node.id).cloned() else {
            return;
        };
        if self.nodes[n].parts[p].source.is_some() {
            return;
        }

        let epoch = view.epoch;
        if !self.nodes[n].parts[p].copies.contains_key(&epoch) {
            if partition_log_was_created(&view) {
                // Missing: never replaced by an empty one.
                return;
            }
            self.part(n, p).copies.insert(epoch, Default::default());
        }
        if !narad_core::reclaim::owner_may_open_copy(
            &view,
            self.nodes[n].parts[p].copies[&epoch].mark,
        ) && !self.off(Mutation::HeirOpensUncaptured)
        {
            return;
        }

        let marked = partition_log_was_created(&view);
        let me = self.nodes[n].id.clone();
        let index = self.nodes[n].applied;
        let shown = self.opened_under(&view);
        let copy = self.copy_id(p, epoch);
        let side = MoveSourceMachine::open(me, copy, index, Some(&shown), self.now);

        let joined = self.off(Mutation::AckedRangesJoined);
        let part = self.part(n, p);
        let held = part.copies.get_mut(&epoch).expect("looked at above");
        held.mark = None;
        held.recover();
        if joined && let Some(last) = held.acked.last().copied() {
            held.acked[0].to = last.to;
        }
        let cursors = held.cursors.clone();

        let table = self.open_table(n, p, &view);
        self.part(n, p).source = Some(Source {
            side,
            in_flight: Vec::new(),
            steering: Default::default(),
            written: 0,
            settling: None,
            stopped: false,
            failed: false,
            table,
            cursors,
            marked,
        });

        self.audit(p);
        self.note_shown(n, p);
        self.converge_cursors(n, p);
    }

    /// Whether the metadata is still to learn that a log exists.
    pub fn unmarked(&self, n: usize, p: usize) -> bool {
        let source = self.nodes[n].parts[p].source.as_ref();
        source.is_some_and(|source| !source.marked && !source.stopped)
    }

    /// Nothing of a new log is acknowledged before the metadata knows that it exists.
    pub(crate) fn mark_opened(&mut self, n: usize, p: usize, how: How) {
        let Some(source) = &self.nodes[n].parts[p].source else {
            return;
        };
        let command = Command::MarkOpened {
            key: self.keys[p],
            owner: self.nodes[n].id.clone(),
            epoch: source.side.partition_copy_id().epoch,
        };
        let outcome = self.propose(n, command, how);
        if matches!(outcome, ProposeOutcome::Done { .. })
            && let Some(source) = &mut self.part(n, p).source
        {
            source.marked = true;
        }
    }

    /// A rule switched off: what a restarted owner makes of the recorded handoff.
    fn opened_under(&self, view: &Assignment) -> Assignment {
        let mut view = view.clone();
        if self.off(Mutation::ForgetFreeze)
            && let Some(target) = &mut view.target
        {
            target.handoff = None;
        }
        view
    }

    /// Steps the owner's side; gives the effect that answers the call, if the input was one.
    pub(crate) fn feed_source(
        &mut self,
        n: usize,
        p: usize,
        input: MoveSourceInput,
    ) -> Option<MoveSourceEffect> {
        let now = self.now;
        let source = self.part(n, p).source.as_mut()?;
        let opens = matches!(input, MoveSourceInput::OpenSession { .. });
        let effects = source.side.step(now, input);
        if opens || source.side.copy_session_move_id().is_none() {
            source.steering = Default::default();
        }

        let mut answer = None;
        for effect in effects {
            match effect {
                MoveSourceEffect::BeginSettle { handoff_id } => {
                    if let Some(source) = &mut self.part(n, p).source {
                        source.settling = Some(handoff_id);
                    }
                    self.settle(n, p);
                }
                MoveSourceEffect::AnswerCapture { handoff_id } => {
                    self.answer_capture(n, p, handoff_id)
                }
                MoveSourceEffect::FreezeRefused {
                    handoff_id,
                    refusal,
                } => {
                    self.freeze_answered(
                        n,
                        p,
                        handoff_id,
                        &InboundMoveInput::SourceRefused(refusal),
                    );
                }
                MoveSourceEffect::ProposeCancel { handoff_id } => {
                    self.cancel_wanted(n, p, handoff_id)
                }
                MoveSourceEffect::AnswerManifest { .. }
                | MoveSourceEffect::AnswerDone
                | MoveSourceEffect::AnswerRefused(_) => answer = Some(effect),
                MoveSourceEffect::StopServing { .. } => {
                    if let Some(source) = &mut self.part(n, p).source {
                        source.stopped = true;
                    }
                }
                MoveSourceEffect::PinFloor { .. }
                | MoveSourceEffect::SessionClosed { .. }
                | MoveSourceEffect::Unfreeze { .. } => {}
            }
        }

        self.close_stopped(n, p);
        answer
    }

    /// A failed log gives no capture, since its recovery may show records that the capture lacks.
    fn answer_capture(&mut self, n: usize, p: usize, handoff_id: HandoffId) {
        let source = self.nodes[n].parts[p].source.as_ref();
        if source.is_some_and(|source| source.failed) && !self.off(Mutation::CaptureOfFailedLog) {
            let why = "the log has stopped".into();
            let refusal = InboundMoveInput::SourceUnreachable { why };
            self.freeze_answered(n, p, handoff_id, &refusal);
        } else if let Some(capture) = self.manifest(n, p) {
            let ghost = self.ghost();
            let told = ghost.captured_frontiers.entry(handoff_id).or_default();
            told.insert(acks(capture.frontier.0, &capture.acked));
            ghost.captures.insert(handoff_id, capture.clone());
            self.freeze_answered(n, p, handoff_id, &InboundMoveInput::Frozen { capture });
        }
    }

    fn cancel_wanted(&mut self, n: usize, p: usize, handoff_id: HandoffId) {
        if self.off(Mutation::ResumeOnTtl) {
            let index = self.nodes[n].applied;
            let mut view = self.view_of(n, p).cloned();
            if let Some(target) = view.as_mut().and_then(|a| a.target.as_mut()) {
                target.handoff = None;
            }
            self.feed_source(
                n,
                p,
                MoveSourceInput::AssignmentApplied {
                    index,
                    assignment: view,
                },
            );
            return;
        }

        let key = self.keys[p];
        self.propose(
            n,
            Command::CancelHandoff { key, handoff_id },
            self.cancel_how,
        );
    }

    /// The owner's clock for the handoff.
    pub(crate) fn tick_source(&mut self, n: usize, p: usize, how: How) {
        self.cancel_how = how;
        self.feed_source(n, p, MoveSourceInput::Tick);
        self.cancel_how = How::Ok;
    }

    /// Whether the owner's clock has run out.
    pub fn tick_due(&self, n: usize, p: usize) -> bool {
        let source = self.nodes[n].parts[p].source.as_ref();
        let due = source.and_then(|source| source.side.next_deadline());
        self.nodes[n].up && due.is_some_and(|due: MonoMs| due <= self.now)
    }

    pub(crate) fn settle(&mut self, n: usize, p: usize) {
        let hasty = self.off(Mutation::NoSettle);
        if let Some(source) = &mut self.part(n, p).source
            && (source.in_flight.is_empty() || hasty)
            && let Some(handoff_id) = source.settling.take()
        {
            self.feed_source(n, p, MoveSourceInput::Settled { handoff_id });
        }
    }

    /// A copy that is not served any more is closed when its appends have settled.
    pub(crate) fn close_stopped(&mut self, n: usize, p: usize) {
        let settled = self.nodes[n].parts[p]
            .source
            .as_ref()
            .is_some_and(|source| source.stopped && source.in_flight.is_empty());
        if settled {
            self.close_source_copy(n, p);
            self.open_source(n, p);
        }
    }

    /// The open copy as its owner tells it.
    pub fn manifest(&self, n: usize, p: usize) -> Option<Manifest> {
        let part = &self.nodes[n].parts[p];
        let source = part.source.as_ref()?;
        let copy = part.copies.get(&source.side.partition_copy_id().epoch)?;
        Some(copy.manifest(
            &source.table.leases,
            &source.cursors,
            self.setup.record_bytes,
            self.off(Mutation::R4),
        ))
    }

    /// Answers whoever waits for this Freeze.
    fn freeze_answered(&mut self, from: usize, p: usize, id: HandoffId, input: &InboundMoveInput) {
        for n in 0..self.nodes.len() {
            let wanted = Some(InboundMoveEffect::FreezeSource { handoff_id: id });
            let waits = self.nodes[n].parts[p]
                .worker
                .as_ref()
                .is_some_and(|w| w.asked && w.pending == wanted);
            if waits && self.reach(from, n) {
                self.answer(n, p, input.clone());
                self.carry_tail(from, n, p);
            }
        }
    }
}
