//! The I/O side of one inbound move, which performs the effects that the move's state machine
//! requests.
//!
//! Invariants: every effect is answered by exactly one input; local disk failures, network failures
//! and refusals are distinct inputs.

mod connecting;
mod copying;
mod damage;
mod following;
mod session;
mod staged;

use crate::PartitionMover;
use crate::copy_session::CopySession;
use crate::events::SideEvents;
use crate::history::micros_since;
use crate::interrupt::MoveCancelSignal;
use crate::lease_updates::LeaseUpdates;
use crate::measurements::MoveMeasurements;
use crate::permit::HandoffPermit;
use crate::priority::HandoffCpuBoost;
use crate::reports::SourceReports;
use crate::source::MoveSourceClient;
use crate::staged_copy::StagedCopy;
use crate::streams::MoveStreams;
use copying::CopyKind;
use futures::future::join;
use narad_base::messages::{LocalPartitionCopyState, MoveStepRequest, ProposeError};
use narad_core::ids::{CopyId, Epoch, MoveId, NodeId, PartitionKey};
use narad_core::meta::{Command, Reply};
use narad_core::moves::target::{
    ConfirmedAssignment, InboundMoveEffect, InboundMoveInput, OwnerLiveness, ProposeOutcome,
    SourcePartitionReport,
};
use narad_storage::InstalledCopy;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The I/O state of one move. Each part keeps its own invariants.
pub(super) struct InboundMoveDriver {
    mover: Rc<PartitionMover>,
    key: PartitionKey,
    move_id: MoveId,
    epoch: Epoch,
    source: MoveSourceClient,
    session: Cell<CopySession>,
    reports: Rc<SourceReports>,
    /// The staging, kept open between operations. Each operation takes it and puts it back.
    staging: RefCell<Option<StagedCopy>>,
    streams: MoveStreams,
    lease_updates: LeaseUpdates,
    damage: RefCell<damage::SegmentDamageTracker>,
    events: SideEvents,
    measurements: MoveMeasurements,
    permit: HandoffPermit,
    boost: HandoffCpuBoost,
    /// The installed copy's description, sent to the shard once the ownership change is proposed.
    installed: Cell<Option<(CopyId, InstalledCopy)>>,
    /// Whether the proposed ownership change is a forced promotion, because the source is dead.
    is_promotion: Cell<bool>,
    pub(super) interrupt: MoveCancelSignal,
}

fn failed(why: impl std::fmt::Display) -> InboundMoveInput {
    InboundMoveInput::Failed {
        why: why.to_string(),
    }
}

/// Whether the state machine asks for this after a failed call, which ends the following.
fn comes_after_failure(effect: &InboundMoveEffect) -> bool {
    matches!(
        effect,
        InboundMoveEffect::Wait { .. }
            | InboundMoveEffect::QueryBarrier
            | InboundMoveEffect::Propose(Command::CancelHandoff { .. })
    )
}

impl InboundMoveDriver {
    pub(super) fn new(
        mover: Rc<PartitionMover>,
        key: PartitionKey,
        move_id: MoveId,
        epoch: Epoch,
        owner: NodeId,
    ) -> Self {
        let source = MoveSourceClient {
            ctx: mover.ctx.clone(),
            pool: mover.pool.clone(),
            key,
            move_id,
            owner,
        };
        Self {
            permit: HandoffPermit::new(mover.inbound.handoff_permits.clone()),
            boost: HandoffCpuBoost::new(mover.priority.clone()),
            reports: Rc::new(SourceReports::new(&mover.root, key, move_id)),
            mover,
            key,
            move_id,
            epoch,
            source,
            session: Cell::default(),
            staging: RefCell::default(),
            streams: MoveStreams::default(),
            lease_updates: LeaseUpdates::default(),
            damage: RefCell::default(),
            events: SideEvents::default(),
            measurements: MoveMeasurements::default(),
            installed: Cell::default(),
            is_promotion: Cell::default(),
            interrupt: MoveCancelSignal::default(),
        }
    }

    pub(super) const fn measurements(&self) -> &MoveMeasurements {
        &self.measurements
    }

    pub(super) fn session(&self) -> CopySession {
        self.session.get()
    }

    pub(super) fn is_promotion(&self) -> bool {
        self.is_promotion.get()
    }

    /// The number of records that the source's disk has lost, and where they were.
    pub(super) fn lost_records_summary(&self) -> (u64, String) {
        self.damage.borrow().lost_records_summary()
    }

    /// Learns what the state machine knows of the source, before each of its operations.
    pub(super) fn hear(&self, report: Option<&SourcePartitionReport>) {
        if let Some(report) = report {
            self.reports.hear(report);
        }
    }

    /// What has happened beside the operation that has just ended.
    pub(super) fn take_events(&self) -> Vec<InboundMoveInput> {
        self.events.take()
    }

    /// Performs the I/O that the move's state machine has requested, and returns the result as its
    /// next input.
    pub(super) async fn perform_effect(
        &self,
        effect: InboundMoveEffect,
        is_following: bool,
    ) -> InboundMoveInput {
        self.permit.release_unless_needed_for(&effect);
        self.boost.update_for_move_step(&effect);

        self.streams.allow_following(is_following);
        if comes_after_failure(&effect) {
            self.stage_arrived_bytes().await;
        }
        // Closing the streams can wait until the freeze is over. No step inside it reads them.
        if !self.boost.is_active() {
            self.streams.close_unless_following();
        }

        match effect {
            InboundMoveEffect::CheckLocal => self.check_local().await,
            InboundMoveEffect::OpenStaging => self.open_staging().await,
            InboundMoveEffect::SetAside { decayed } => self.set_staged_copy_aside(&decayed).await,
            InboundMoveEffect::RescueStaging(divergence) => {
                self.rescue_staged_copy(divergence).await
            }
            InboundMoveEffect::ResetStaging { decayed } => self.reset_staged_copy(&decayed).await,
            InboundMoveEffect::TrimStaging { keep } => self.retain_staged_segments(&keep).await,
            InboundMoveEffect::OpenSource => self.open_source().await,
            InboundMoveEffect::CheckPrefixes { staged } => self.check_prefixes(&staged).await,
            InboundMoveEffect::RefreshSource => self.refresh(None).await,
            InboundMoveEffect::SteerSource(steer) => self.refresh(Some(steer)).await,
            InboundMoveEffect::CopyRanges {
                ranges,
                throttled,
                renew,
            } => {
                let pass = CopyKind::Pass {
                    is_throttled: throttled,
                };
                let kind = renew.map_or(pass, CopyKind::Drain);
                self.copy_segment_ranges(&ranges, kind).await
            }
            InboundMoveEffect::PrepareInstall { next, missing } => {
                self.prepare_install(next, &missing).await
            }
            InboundMoveEffect::Propose(command) => {
                self.while_following(self.propose(command)).await
            }
            InboundMoveEffect::FreezeSource { handoff_id } => self.freeze_source(handoff_id).await,
            InboundMoveEffect::FinishStaging {
                capture,
                mark,
                next,
            } => self.finalize_staged_copy(&capture, mark, next).await,
            InboundMoveEffect::Install { next } => self.install_staged_copy(next).await,
            InboundMoveEffect::QueryBarrier => self.barrier().await,
            InboundMoveEffect::RollBack { copy } => self.roll_back_install(copy).await,
            InboundMoveEffect::Serve { copy } => self.serve(copy).await,
            InboundMoveEffect::CloseSource => {
                self.source.close_copy_session().await;
                InboundMoveInput::SourceClosed
            }
            InboundMoveEffect::Wait { ms } => self.pause(ms).await,
            InboundMoveEffect::Interrupt
            | InboundMoveEffect::Log(_)
            | InboundMoveEffect::Done { .. } => {
                unreachable!("the task handles effects that want no answer")
            }
        }
    }

    async fn pause(&self, ms: u64) -> InboundMoveInput {
        self.sync_before_pause().await;

        let sleep = glommio::timer::sleep(Duration::from_millis(ms));
        match self.interrupt.run_until_cancelled(sleep).await {
            Ok(()) => InboundMoveInput::Timer,
            Err(_) => InboundMoveInput::Interrupted,
        }
    }

    async fn check_local(&self) -> InboundMoveInput {
        let key = self.key;
        let asked = self
            .mover
            .ctx
            .shard_for_partition(key)
            .send_and_await_reply(|answer| MoveStepRequest::CheckLocal { key, answer })
            .await;
        match asked {
            Ok(LocalPartitionCopyState::Clear) => InboundMoveInput::LocalClear,
            Ok(
                LocalPartitionCopyState::Occupied { copy }
                | LocalPartitionCopyState::Unknown { copy },
            ) => InboundMoveInput::LocalOccupied { copy },
            Err(error) => failed(error),
        }
    }

    /// Proposes a command to Raft, and tells the state machine whether it was applied, refused,
    /// never proposed, or has an unknown outcome.
    async fn propose(&self, command: Command) -> InboundMoveInput {
        let is_flip = matches!(command, Command::CompleteMove { .. });
        match command {
            Command::BeginHandoff { .. } => self.measurements.forget_freeze(),
            Command::ForcePromote { .. } => {
                self.is_promotion.set(true);
                self.measurements.forget_freeze();
            }
            Command::CompleteMove { .. } => self.is_promotion.set(false),
            _ => {}
        }

        let began = Instant::now();
        let is_reply_dropped = narad_base::failpoint::should_drop_reply(&command);
        // The order matters: the ownership change goes to the control core before the shard is
        // given work.
        let proposal = join(self.mover.ctx.propose_metadata_command(command), async {
            if is_flip {
                self.announce_installed();
            }
        });
        let (response, ()) = proposal.await;
        let outcome = match response {
            _ if is_reply_dropped => ProposeOutcome::Unknown,
            Ok((_, Reply::Done { index })) => ProposeOutcome::Done { index },
            Ok((_, Reply::Refused { refusal })) => ProposeOutcome::Refused(refusal),
            Err(ProposeError::Unavailable { .. } | ProposeError::NotLeader { .. }) => {
                ProposeOutcome::NotProposed
            }
            Err(ProposeError::Unknown { .. }) => ProposeOutcome::Unknown,
        };
        if is_flip {
            self.measurements.note_freeze(|freeze| {
                freeze.flip = Some((began, Instant::now()));
                freeze.split.flip_us = micros_since(began);
            });
        }
        InboundMoveInput::Proposed(outcome)
    }

    /// Describes the installed copy to the shard. This only saves the shard some disk reads, so the
    /// message is dropped if the shard's queue is full.
    fn announce_installed(&self) {
        if let Some((copy, installed)) = self.installed.take() {
            let shard = self.mover.ctx.shard_for_partition(self.key);
            let _ = shard.try_send(MoveStepRequest::Installed { copy, installed }.into());
        }
    }

    async fn barrier(&self) -> InboundMoveInput {
        let ctx = &self.mover.ctx;
        if let Err(error) = ctx.raft_read_barrier().await {
            tracing::debug!(key = %self.key, %error, "no barrier");
            return InboundMoveInput::Barrier(None);
        }
        let state = ctx.applied_metadata();
        let assignment = state.assignment(self.key).cloned();
        let owner = assignment
            .as_ref()
            .and_then(|a| state.members.get(&a.owner))
            .map(|member| OwnerLiveness {
                status: member.status,
                deaths: member.deaths,
            });
        InboundMoveInput::Barrier(Some(ConfirmedAssignment { assignment, owner }))
    }

    async fn serve(&self, copy: CopyId) -> InboundMoveInput {
        let asked = self
            .mover
            .ctx
            .shard_for_partition(copy.key)
            .send_and_await_reply(|answer| MoveStepRequest::Serve { copy, answer })
            .await;
        match asked {
            Ok(Ok(since)) => {
                self.measurements
                    .note_freeze(|freeze| freeze.record_serving_start(since));
                InboundMoveInput::Serving
            }
            Ok(Err(fault)) => failed(fault),
            Err(error) => failed(error),
        }
    }
}
