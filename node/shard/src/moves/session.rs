//! Serves the copy session of one partition: the I/O layer around the source state machine.
//!
//! Invariants: the machine's effects are carried out in order, right after the input that caused
//! them; the bulk channel is given only durable lengths.

use crate::partition::Partition;
use crate::partition::source::PendingFreezeRequest;
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_base::messages::{CopySessionInfo, FrozenLogSnapshot, ReplySender, SegmentDamageReport};
use narad_core::ids::{Epoch, HandoffId, MoveId, NodeId};
use narad_core::leases::OffsetRange;
use narad_core::manifest::{Manifest, SegmentId, SegmentState};
use narad_core::meta::{Command, Reply};
use narad_core::moves::{MoveSourceEffect, MoveSourceInput, SourceRefusal, Steer};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::runtime::cold;
use std::rc::Rc;
use std::time::Instant;

/// The move target's request that awaits the result of the source state machine's current step.
enum Caller {
    None,
    /// A request whose response is the manifest, the list of segments to copy.
    View(ReplySender<Result<CopySessionInfo, WireFault>>),
    /// A request whose response only confirms success.
    Done(ReplySender<Result<(), WireFault>>),
}

impl Partition {
    /// Passes an event to the state machine of the move's source, with no request awaiting the
    /// result.
    pub(crate) fn step_move_source(self: &Rc<Self>, input: MoveSourceInput) {
        self.step_for(input, Caller::None);
    }

    fn step_for(self: &Rc<Self>, input: MoveSourceInput, mut caller: Caller) {
        let effects = self.source.step(input);
        for effect in effects {
            self.perform(effect, &mut caller);
        }
    }

    /// Carries out one effect of the source's state machine. An effect that answers takes the
    /// `caller`, so no call is answered twice.
    fn perform(self: &Rc<Self>, effect: MoveSourceEffect, caller: &mut Caller) {
        match effect {
            MoveSourceEffect::AnswerManifest { move_id } => {
                let view = self.session_view(move_id);
                if let Caller::View(answer) = std::mem::replace(caller, Caller::None) {
                    let _ = answer.send(view);
                }
            }
            MoveSourceEffect::AnswerDone => match std::mem::replace(caller, Caller::None) {
                Caller::Done(answer) => {
                    let _ = answer.send(Ok(()));
                }
                Caller::View(_) | Caller::None => {}
            },
            MoveSourceEffect::AnswerRefused(refusal) => {
                let fault = self.refused(&refusal);
                match std::mem::replace(caller, Caller::None) {
                    Caller::Done(answer) => {
                        let _ = answer.send(Err(fault));
                    }
                    Caller::View(answer) => {
                        let _ = answer.send(Err(fault));
                    }
                    Caller::None => {}
                }
            }
            MoveSourceEffect::PinFloor { move_id } => self.pin(move_id),
            MoveSourceEffect::SessionClosed { move_id } => self.unpin(move_id),
            MoveSourceEffect::BeginSettle { handoff_id } => self.begin_settle(handoff_id),
            MoveSourceEffect::AnswerCapture { handoff_id } => self.answer_capture(handoff_id),
            MoveSourceEffect::FreezeRefused {
                handoff_id,
                refusal,
            } => {
                let fault = self.refused(&refusal);
                for call in self.source.take_freezes(handoff_id) {
                    let _ = call.answer.send(Err(fault.clone()));
                }
            }
            MoveSourceEffect::ProposeCancel { handoff_id } => self.propose_cancel(handoff_id),
            MoveSourceEffect::Unfreeze { handoff_id } => {
                self.publish_freeze(false);
                tracing::info!(copy = %self.copy, handoff = %handoff_id, "handoff cancelled: the partition takes records again");
            }
            MoveSourceEffect::StopServing { reason } => {
                tracing::info!(copy = %self.copy, ?reason, "this node stops serving the partition");
                self.source.stop();
                self.signals.reconcile_queue.add(self.key());
                self.signals.topic.changes.notify_waiters();
                self.publish_readiness();
            }
        }
    }

    fn pin(&self, move_id: MoveId) {
        self.log.keep_tail(true);
        let floor = self.log.pin(self.log.start());
        self.source.open_session(move_id, floor);
        tracing::info!(copy = %self.copy, %move_id, "copy session opened");
    }

    fn unpin(&self, move_id: MoveId) {
        self.stop_steering_writes();
        self.ctx.sessions.close(self.key(), move_id);
        self.source.close_session(move_id);
        self.log.keep_tail(self.source.session_move_id().is_some());
        tracing::info!(copy = %self.copy, %move_id, "copy session closed");
    }

    /// Ends a move's copy session because the log is being closed, for recovery or after a change
    /// of owner. Waiting freeze calls are told to retry.
    pub(crate) fn abort_copy_session(&self) {
        self.stop_steering_writes();
        let (move_id, calls) = self.source.abort_session();
        if let Some(move_id) = move_id {
            self.ctx.sessions.close(self.key(), move_id);
        }
        for call in calls {
            let _ = call
                .answer
                .send(Err(faults::log_still_opening(&self.label())));
        }
    }

    /// Publishes the durable lengths to the bulk channel and returns the session's token. Registers
    /// the session there if necessary, which fails when that bounded table is full.
    fn publish(&self, move_id: MoveId, manifest: &Manifest) -> Result<u64, WireFault> {
        let token = self.source.session_token().unwrap_or(0);
        self.ctx
            .sessions
            .open(self.key(), move_id, token)
            .map_err(|full| {
                faults::node_overloaded("the table of copy sessions").detail(full.to_string())
            })?;

        // Each group is published as it becomes durable, so a freeze seldom has anything to add.
        let lengths = manifest.segments.iter().map(|s| (s.id, s.durable_len));
        if (self.ctx.sessions).has_published(self.key(), move_id, lengths) {
            return Ok(token);
        }

        let segments = manifest
            .segments
            .iter()
            .filter_map(|segment| {
                let path = self.log.segment_path(segment.id)?;
                Some((segment.id, path, segment.durable_len))
            })
            .collect();
        self.ctx.sessions.publish(self.key(), move_id, segments);
        Ok(token)
    }

    /// Offers the group that has just become durable to a target that follows the log.
    pub(crate) fn publish_durable_group(&self) {
        if let Some(move_id) = self.source.session_move_id()
            && let Some(last) = self.log.last_segment()
        {
            if self.log.hwm() == self.log.end() {
                self.ctx.sessions.raise_hwm(self.key(), move_id, last);
            }

            let path = || self.log.segment_path(last.0);
            self.ctx.sessions.extend(self.key(), move_id, last, path);
        }
    }

    /// Tells the bulk channel whether appends wait for the session's bytes.
    fn publish_freeze(&self, is_frozen: bool) {
        if let Some(move_id) = self.source.session_move_id() {
            self.ctx.sessions.set_frozen(self.key(), move_id, is_frozen);
        }
    }

    /// The current list of segments for a move's target to copy.
    fn manifest(&self) -> Manifest {
        let mut manifest = self.log.manifest();
        manifest.acked = self.leases.borrow().acked_ranges();
        manifest
    }

    fn session_view(&self, move_id: MoveId) -> Result<CopySessionInfo, WireFault> {
        let manifest = self.manifest();
        let bulk_token = self.publish(move_id, &manifest)?;
        Ok(CopySessionInfo {
            manifest,
            write_bytes_per_s: self.source.write_bytes_per_s(),
            bulk_token,
        })
    }

    fn begin_settle(self: &Rc<Self>, handoff_id: HandoffId) {
        self.publish_freeze(true);
        let partition = self.clone();
        let began = Instant::now();
        cold::spawn(async move {
            partition.wait_for_appends().await;
            partition.source.record_settle_time(began.elapsed());
            partition.apply_latest_metadata();
            partition.step_move_source(MoveSourceInput::Settled { handoff_id });
        })
        .detach();
    }

    /// Answers the calls that wait for this freeze with the log's final manifest.
    fn answer_capture(&self, handoff_id: HandoffId) {
        let freeze_calls = self.source.take_freezes(handoff_id);
        if let Some(reason) = self.log.failed() {
            let fault = faults::log_open_failed(&self.label(), &reason);
            for call in freeze_calls {
                let _ = call.answer.send(Err(fault.clone()));
            }
            return;
        }

        let manifest = self.manifest();
        let move_id = self.source.session_move_id();
        let settle_us = self.source.settle_us();
        let published = move_id.map_or(Ok(0), |move_id| self.publish(move_id, &manifest));

        for call in freeze_calls {
            let snapshot = published.clone().map(|_| FrozenLogSnapshot {
                manifest: manifest.clone(),
                tail: call.staged.and_then(|last_staged| {
                    self.log
                        .tail_after((last_staged.id, last_staged.durable_len))
                }),
                settle_us,
            });
            let _ = call.answer.send(snapshot);
        }
    }

    /// Asks Raft to cancel a handoff, in the background. The partition is reconciled whatever the
    /// outcome.
    fn propose_cancel(self: &Rc<Self>, handoff_id: HandoffId) {
        tracing::warn!(
            copy = %self.copy, handoff = %handoff_id,
            "a frozen partition's handoff failed to make progress; asking the leader to cancel it"
        );

        let ctx = self.ctx.clone();
        let key = self.key();
        let reconcile_queue = self.signals.reconcile_queue.clone();

        cold::spawn(async move {
            match ctx
                .propose_metadata_command(Command::CancelHandoff { key, handoff_id })
                .await
            {
                Ok((_, Reply::Done { .. })) => {
                    ctx.metrics.freezes_cancelled.inc();
                }
                Ok((_, Reply::Refused { refusal })) => {
                    tracing::info!(%key, ?refusal, "the handoff was over already");
                }
                Err(error) => {
                    tracing::warn!(
                        %key, %error,
                        "failed to confirm that a handoff is cancelled; checking the partition \
                         again"
                    )
                }
            }
            reconcile_queue.add(key);
        })
        .detach();
    }

    /// Turns a refusal of the source's state machine into the fault that the move's target gets.
    fn refused(&self, refusal: &SourceRefusal) -> WireFault {
        match refusal {
            SourceRefusal::NotOwner => faults::not_owner(&self.ctx.applied_metadata(), self.key()),
            SourceRefusal::NotYet { applied } => WireFault::new(
                ErrorCode::Unavailable,
                format!("what this call names is not applied here yet (at {applied})"),
            )
            .hint("ask again shortly")
            .retry_after_ms(20)
            .detail(move_detail("not_yet", Some(applied.0))),
            SourceRefusal::OtherMove { current } => WireFault::new(
                ErrorCode::Refused,
                format!("another move of partition {} is recorded", self.key()),
            )
            .hint("look at the assignment again")
            .detail(move_detail("other_move", current.map(|id| id.0))),
            SourceRefusal::NoSession => WireFault::new(
                ErrorCode::Refused,
                format!(
                    "no session of this move of partition {} is open here",
                    self.key()
                ),
            )
            .hint("open it again")
            .detail(move_detail("no_session", None)),
            SourceRefusal::OtherHandoff { current } => WireFault::new(
                ErrorCode::Refused,
                format!("that handoff of partition {} is over", self.key()),
            )
            .hint("look at the assignment again")
            .detail(move_detail("other_handoff", current.map(|id| id.0))),
        }
    }

    /// Handles the `openCopy` RPC, by which a move's target starts a session to copy this
    /// partition.
    pub(crate) fn open_copy_session(
        self: &Rc<Self>,
        epoch: Epoch,
        move_id: MoveId,
        target: NodeId,
        answer: ReplySender<Result<CopySessionInfo, WireFault>>,
    ) {
        self.apply_latest_metadata();
        // A new copy session starts without diverting writes to other partitions.
        self.stop_steering_writes();
        let input = MoveSourceInput::OpenSession {
            epoch,
            move_id,
            target,
        };
        self.step_for(input, Caller::View(answer));
    }

    /// Handles the `refreshCopy` RPC, by which a move's target gets the current list of segments to
    /// copy.
    pub(crate) fn refresh_copy_manifest(
        self: &Rc<Self>,
        move_id: MoveId,
        steer: Option<Steer>,
        answer: ReplySender<Result<CopySessionInfo, WireFault>>,
    ) {
        self.apply_latest_metadata();
        if move_id == MoveId::NONE {
            let _ = answer.send(Ok(CopySessionInfo {
                manifest: self.manifest(),
                write_bytes_per_s: 0,
                bulk_token: 0,
            }));
            return;
        }

        if let Some(steer) = steer {
            self.steer_writes_to_siblings(move_id, steer);
        }
        self.step_for(MoveSourceInput::Refresh { move_id }, Caller::View(answer));

        // A target asks again only after it has compared its copy with this session's first answer.
        let has_session = self.source.machine().require_copy_session(move_id).is_ok();
        if has_session && self.source.note_compared() {
            let log = self.log.clone();
            narad_base::task::spawn("forgetting a reopening", async move {
                if let Err(error) = log.forget_reopening().await {
                    tracing::warn!(
                        copy = %log.copy(), %error,
                        "failed to update a moving partition's files; the move continues, but \
                         more jobs may run twice if this node dies before it ends"
                    );
                }
            });
        }
    }

    /// Handles the `checkPrefix` RPC: checks by digest that the part of a segment that a move's
    /// target holds matches this log. Bytes below the durable length are immutable.
    pub(crate) async fn segment_prefix_matches(
        self: &Rc<Self>,
        move_id: MoveId,
        segment: SegmentState,
    ) -> Result<bool, WireFault> {
        self.apply_latest_metadata();
        if move_id != MoveId::NONE {
            let session = self.source.machine().require_copy_session(move_id);
            session.map_err(|refusal| self.refused(&refusal))?;
        }

        let digest = self
            .log
            .digest_prefix(segment.id, segment.durable_len)
            .await
            .map_err(|error| faults::read_failed(&self.label(), &error))?;
        Ok(digest == Some(segment.digest))
    }

    /// Handles `recheck`: reads a segment from the disk again and reports its damage.
    pub(crate) async fn recheck_segment_for_damage(
        self: &Rc<Self>,
        move_id: MoveId,
        segment: SegmentId,
    ) -> Result<SegmentDamageReport, WireFault> {
        self.apply_latest_metadata();
        let session = self.source.machine().require_copy_session(move_id);
        session.map_err(|refusal| self.refused(&refusal))?;

        let log_report = self
            .log
            .recheck(segment)
            .await
            .map_err(|error| faults::read_failed(&self.label(), &error))?;

        if log_report.unreadable {
            // The log and the server that sends its segments must treat the same blocks as
            // unreadable, or a move's digests would never match.
            const _: () = assert!(
                narad_storage::limits::PAGE_BYTES
                    == narad_wire::limits::BULK_BLOCK_MAX_BYTES as u64
            );
            self.ctx
                .sessions
                .declare_unreadable(self.key(), move_id, segment);
        }

        let damaged = log_report.damage.iter().map(|hole| OffsetRange {
            from: hole.from,
            to: hole.until,
        });
        let damaged_offset_count: u64 = damaged.clone().map(|run| run.to.0 - run.from.0).sum();
        let damage_report = SegmentDamageReport {
            damaged: damaged.collect(),
            removed: damaged_offset_count.saturating_sub(log_report.lost_records),
            changed: !log_report.changed.is_empty(),
        };

        self.ctx
            .metrics
            .decayed_segments
            .inc_by(damage_report.changed.into());
        if let Some(damage) = damage_report.describe_damage(segment) {
            tracing::error!(
                copy = %self.copy, records = damage_report.lost_records(), damage,
                "a segment failed its integrity check; it moves with its damage. Check this \
                 node's disk, unless the damage came with an earlier move"
            );
        }
        Ok(damage_report)
    }

    /// Handles the `freeze` RPC: stops appends, so that a move's target can copy the rest of the
    /// log.
    pub(crate) fn freeze_appends_for_move(
        self: &Rc<Self>,
        move_id: MoveId,
        handoff_id: HandoffId,
        staged: Option<SegmentState>,
        answer: ReplySender<Result<FrozenLogSnapshot, WireFault>>,
    ) {
        self.apply_latest_metadata();
        let request = PendingFreezeRequest {
            handoff_id,
            staged,
            answer,
        };
        if self.source.queue_freeze(request) {
            self.step_move_source(MoveSourceInput::Freeze {
                move_id,
                handoff_id,
            });
        }
    }

    /// Handles the `renewFreeze` RPC, by which a move's target keeps appends stopped for longer.
    pub(crate) fn renew_freeze(
        self: &Rc<Self>,
        handoff_id: HandoffId,
        answer: ReplySender<Result<(), WireFault>>,
    ) {
        self.apply_latest_metadata();
        self.step_for(
            MoveSourceInput::RenewFreeze { handoff_id },
            Caller::Done(answer),
        );
    }

    /// Handles the `closeCopy` RPC, by which a move's target ends its copy session.
    pub(crate) fn close_copy_session(
        self: &Rc<Self>,
        move_id: MoveId,
        answer: ReplySender<Result<(), WireFault>>,
    ) {
        self.apply_latest_metadata();
        self.step_for(
            MoveSourceInput::CloseSession { move_id },
            Caller::Done(answer),
        );
    }

    /// Ticks the state machine of the move's source if one of its deadlines has passed.
    pub(crate) fn tick_move_source(self: &Rc<Self>) {
        self.apply_latest_metadata();
        let due = self.source.machine().next_deadline();
        if due.is_some_and(|due| mono_ms() >= due) {
            self.step_move_source(MoveSourceInput::Tick);
        }
    }
}

fn move_detail(reason: &str, current: Option<u64>) -> String {
    let current = current.map_or_else(|| "null".into(), |id| id.to_string());
    format!(r#"{{"reason":"{reason}","current":{current}}}"#)
}
