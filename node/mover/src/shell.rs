//! Performs the I/O of one inbound move.
//!
//! The target's decisions are made by a state machine without I/O, `narad_core::moves::target`, so
//! that the simulator can test them under failures. The driver in this module connects that machine
//! to the real node. It performs one *effect* at a time, and returns exactly one *input* as the
//! result.
//!
//! ```text
//!                 effect                        +--> source: calls (session) and
//!  state machine --------> InboundMoveDriver ---+      bytes (connecting, copying, following)
//!        ^                        |             +--> this node's disk (staged)
//!        +------------------------+             +--> control core: proposals and barriers
//!     side events, then the result              +--> the partition's shard
//! ```
//!
//! While an operation runs, the source may stream newly written bytes, which is called *following*,
//! or report a new high-watermark. The driver queues such news as *side events*. The machine
//! receives the side events before the result, so that it chooses its next step from the current
//! state of the copy.
//!
//! The machine's decisions are safe only if the driver reports failures precisely. After a local
//! disk failure the staging has to be reopened, whereas a failed call to the source is retried and
//! may lead to a forced promotion. Above all, a proposal without a response is reported as unknown
//! and never as refused, because it may still commit.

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
use crate::summaries::SummarySender;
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

/// The connections, files and measurements of one inbound move.
pub(super) struct InboundMoveDriver {
    mover: Rc<PartitionMover>,
    key: PartitionKey,
    move_id: MoveId,
    /// The source's ownership epoch.
    epoch: Epoch,
    source: MoveSourceClient,
    session: Cell<CopySession>,
    reports: Rc<SourceReports>,
    /// The staged copy, kept open between operations. An operation takes the copy out and puts it
    /// back, so the files have only one writer and no borrow is held across an `await`.
    staging: RefCell<Option<StagedCopy>>,
    streams: MoveStreams,
    lease_updates: LeaseUpdates,
    summaries: SummarySender,
    damage: RefCell<damage::SegmentDamageTracker>,
    events: SideEvents,
    measurements: MoveMeasurements,
    /// Limits the concurrent handoffs on this node, whose syncs would lengthen each other's freeze.
    permit: HandoffPermit,
    /// Suspends the lowering of this thread's CPU priority while appends may wait for the move.
    boost: HandoffCpuBoost,
    /// The installed copy's description, sent to the shard once the ownership change is proposed.
    installed: Cell<Option<(CopyId, InstalledCopy)>>,
    /// Whether the proposed ownership change is a forced promotion, because the source is dead.
    is_promotion: Cell<bool>,
    /// Stops the current operation when the state machine no longer needs its result.
    pub(super) interrupt: MoveCancelSignal,
}

/// The input for a failure of this node's disk or shard.
fn failed(why: impl std::fmt::Display) -> InboundMoveInput {
    InboundMoveInput::Failed {
        why: why.to_string(),
    }
}

/// Whether the state machine requests this effect in reaction to a failure.
fn comes_after_failure(effect: &InboundMoveEffect) -> bool {
    matches!(
        effect,
        InboundMoveEffect::Wait { .. }
            | InboundMoveEffect::QueryBarrier
            | InboundMoveEffect::Propose(Command::CancelHandoff { .. })
    )
}

/// Whether this effect drops staged records, which their summaries must not outlive.
fn drops_staged_records(effect: &InboundMoveEffect) -> bool {
    matches!(
        effect,
        InboundMoveEffect::SetAside { .. }
            | InboundMoveEffect::RescueStaging(_)
            | InboundMoveEffect::ResetStaging { .. }
            | InboundMoveEffect::TrimStaging { .. }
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
            summaries: SummarySender::new(mover.ctx.clone(), CopyId { key, epoch }),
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

    /// Whether the source's disk has damaged some of the partition, or is suspected of that.
    pub(super) fn has_met_damage(&self) -> bool {
        self.damage.borrow().has_any()
    }

    /// Takes the state machine's report of the source before each operation.
    ///
    /// The report is saved before staged bytes are synced. Otherwise a restart could find an older,
    /// lower high-watermark, and promote a copy that is known to be incomplete.
    pub(super) fn on_source_report(&self, report: Option<&SourcePartitionReport>) {
        if let Some(report) = report {
            self.reports.on_source_report(report);
        }
    }

    /// Takes the side events of the operation that has just ended. The caller must feed them to the
    /// state machine before that operation's result.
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
        // A move that goes back to a long pass or a pause must not hold up other moves' handoffs.
        self.permit.release_unless_needed_for(&effect);
        self.boost.update_for_move_step(&effect);

        // If a failure has ended the following, the sockets may still hold the last bytes of a
        // source that has died. Stage those bytes before the streams are closed, because a forced
        // promotion may need them and the source cannot send them again.
        self.streams.allow_following(is_following);
        if comes_after_failure(&effect) {
            self.stage_arrived_bytes().await;
        }

        // Closing the streams during the freeze would lengthen it. Leaving them open is harmless,
        // because no later step of the freeze reads a stream whose following has ended.
        if !self.boost.is_active() {
            self.streams.close_unless_following();
        }

        if drops_staged_records(&effect) {
            self.summaries.forget().await;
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
                // Only the copy of the tail has a freeze to renew.
                let kind = match renew {
                    Some(handoff_id) => CopyKind::Tail(handoff_id),
                    None => CopyKind::Pass {
                        is_throttled: throttled,
                    },
                };
                self.copy_segment_ranges(&ranges, kind).await
            }
            InboundMoveEffect::PrepareInstall { next, missing } => {
                self.prepare_install(next, &missing).await
            }
            InboundMoveEffect::Propose(command) => {
                // The source keeps appending while Raft records the handoff. Every byte that is
                // staged meanwhile does not have to be copied in the freeze.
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
        // The source may be gone for good. If this node then crashed, it would lose unsynced bytes
        // that it cannot fetch again, and forget the high-watermark that a promotion must reach.
        self.sync_before_pause().await;

        let sleep = glommio::timer::sleep(Duration::from_millis(ms));
        match self.interrupt.run_until_cancelled(sleep).await {
            Ok(()) => InboundMoveInput::Timer,
            Err(_) => InboundMoveInput::Interrupted,
        }
    }

    /// Asks the shard whether an old copy of the partition is on this node. Installing over such a
    /// copy could destroy records that have not been salvaged yet.
    async fn check_local(&self) -> InboundMoveInput {
        let key = self.key;
        let response = self
            .mover
            .ctx
            .shard_for_partition(key)
            .send_and_await_reply(|answer| MoveStepRequest::CheckLocal { key, answer })
            .await;

        match response {
            Ok(LocalPartitionCopyState::Clear) => InboundMoveInput::LocalClear,
            // A copy whose state is not known yet may hold such records too.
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
        let is_complete_move = matches!(command, Command::CompleteMove { .. });

        // A new attempt must not report the freeze of an earlier attempt as its own.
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

        // Tests use this failpoint to simulate a lost response.
        let is_reply_dropped = narad_base::failpoint::should_drop_reply(&command);

        // `join` polls the proposal first, so the command is on its way to the control core before
        // the shard is given work. The freeze lasts until the command commits, and the shard can
        // handle the announcement during that wait.
        let proposal = join(self.mover.ctx.propose_metadata_command(command), async {
            if is_complete_move {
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

        if is_complete_move {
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

    /// Reads the partition's assignment, including every change that committed before this call.
    async fn barrier(&self) -> InboundMoveInput {
        let ctx = &self.mover.ctx;
        if let Err(error) = ctx.raft_read_barrier().await {
            tracing::debug!(key = %self.key, %error, "no barrier");
            return InboundMoveInput::Barrier(None);
        }

        // The metadata must be read after the barrier. An earlier version could lack a committed
        // change of owner, and the state machine might roll back a copy that this node owns. The
        // assignment and the owner's liveness come from one version, as they are judged together.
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

    /// Asks the shard to serve the copy. The shard may have opened the copy already, when it
    /// applied the change of owner, so the end of the freeze is taken from the shard's response.
    async fn serve(&self, copy: CopyId) -> InboundMoveInput {
        let response = self
            .mover
            .ctx
            .shard_for_partition(copy.key)
            .send_and_await_reply(|answer| MoveStepRequest::Serve { copy, answer })
            .await;

        match response {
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
