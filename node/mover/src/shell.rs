//! The I/O side of one inbound move, which performs the effects that the move's state machine requests.
//!
//! Invariants: every effect is answered by exactly one input; local disk failures, network failures
//! and refusals are distinct inputs; the source's report is durable before the worker relies on it.

mod copying;
mod damage;
mod session;
mod staged;

use crate::PartitionMover;
use crate::download::{Download, LogPosition};
use crate::history::{CopiedBytesAndTime, MoveFreezeTimings, micros_since};
use crate::interrupt::MoveCancelSignal;
use crate::permit::HandoffPermit;
use crate::priority::HandoffCpuBoost;
use crate::report_file::SavedMoveSourceReport;
use crate::source::MoveSourceClient;
use futures::future::join;
use narad_base::messages::{LocalPartitionCopyState, MoveStepRequest, ProposeError};
use narad_core::ids::{CopyId, Epoch, MoveId, NodeId, PartitionKey};
use narad_core::manifest::SegmentState;
use narad_core::meta::{Command, Reply};
use narad_core::moves::bottleneck::CopyTimes;
use narad_core::moves::tail::BufferedLogTail;
use narad_core::moves::target::{
    ConfirmedAssignment, InboundMoveEffect, InboundMoveInput, OwnerLiveness, ProposeOutcome,
    SourcePartitionReport,
};
use narad_storage::{InstalledCopy, StageError, Staging};
use narad_wire::bulk::BulkStream;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The I/O state of one move: its staging, streams, permit and measurements.
pub(super) struct InboundMoveDriver {
    mover: Rc<PartitionMover>,
    key: PartitionKey,
    move_id: MoveId,
    epoch: Epoch,
    source: MoveSourceClient,
    /// The move's staging directory, kept open between operations. Each operation takes it and puts it back.
    staging: RefCell<Option<Staging>>,
    streams: RefCell<Vec<BulkStream>>,
    /// The first stream, which connects while the session opens.
    connecting: Cell<Option<glommio::Task<Option<BulkStream>>>>,
    /// The download that follows the source's log, between two uses.
    download: Cell<Option<Download>>,
    /// What the state machine allows beside the current operation.
    is_following: Cell<bool>,
    /// What failed at the staging beside an operation. The next pass or the drain reports it.
    following_error: Cell<Option<StageError>>,
    /// The shard's update of the standby lease table, if one may be running.
    lease_update: RefCell<Option<glommio::Task<()>>>,
    lease_update_began: Cell<Instant>,
    /// Inputs that precede the answer of the current operation.
    events: RefCell<Vec<InboundMoveInput>>,
    token: Cell<u64>,
    sends_pieces: Cell<bool>,
    /// The shortest call to the source.
    round_trip_us: Cell<Option<u64>>,
    /// The end of the log, as the source last reported it.
    source_end: Cell<Option<LogPosition>>,
    /// The partition's size and write rate, as the source last reported them.
    pub(super) source_bytes: Cell<u64>,
    pub(super) write_bytes_per_s: Cell<u64>,
    /// The log's last bytes, which came with the freeze response, until they are written to the staging directory.
    tail: Cell<Option<BufferedLogTail>>,
    pub(super) damage: RefCell<damage::SegmentDamageTracker>,
    saved: RefCell<SavedMoveSourceReport>,
    /// The source's latest report of its log, which may not be saved on disk yet.
    latest_report: RefCell<Option<SourcePartitionReport>>,
    /// When the move last saved the source's report to disk.
    saved_at: Cell<Option<Instant>>,
    permit: HandoffPermit,
    boost: HandoffCpuBoost,
    /// The installed copy's description, sent to the shard once the ownership change is proposed.
    installed: RefCell<Option<(CopyId, InstalledCopy)>>,
    pub(super) interrupt: MoveCancelSignal,
    /// Bytes received by the copy in progress.
    pub(super) live_bytes: Cell<u64>,
    /// The bytes and duration of this move's finished copy passes.
    copied: Cell<CopiedBytesAndTime>,
    /// When the copy in progress began.
    copying: Cell<Option<Instant>>,
    times: Cell<CopyTimes>,
    pub(super) freeze: Cell<MoveFreezeTimings>,
    /// Whether the proposed ownership change is a forced promotion, because the source is dead.
    pub(super) promoted: Cell<bool>,
}

fn failed(why: impl std::fmt::Display) -> InboundMoveInput {
    InboundMoveInput::Failed {
        why: why.to_string(),
    }
}

/// Sums segment lengths with saturation, because they may come from a peer and overflow.
fn total_bytes(segments: &[SegmentState]) -> u64 {
    segments
        .iter()
        .map(|one| one.durable_len)
        .fold(0, u64::saturating_add)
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
            mover,
            key,
            move_id,
            epoch,
            source,
            staging: RefCell::new(None),
            streams: RefCell::new(Vec::new()),
            connecting: Cell::new(None),
            download: Cell::new(None),
            is_following: Cell::new(false),
            following_error: Cell::new(None),
            lease_update: RefCell::new(None),
            lease_update_began: Cell::new(Instant::now()),
            events: RefCell::default(),
            token: Cell::new(0),
            sends_pieces: Cell::new(false),
            round_trip_us: Cell::new(None),
            source_end: Cell::new(None),
            times: Cell::default(),
            source_bytes: Cell::new(0),
            write_bytes_per_s: Cell::new(0),
            tail: Cell::new(None),
            damage: RefCell::default(),
            saved: RefCell::default(),
            latest_report: RefCell::new(None),
            saved_at: Cell::new(None),
            installed: RefCell::new(None),
            interrupt: MoveCancelSignal::default(),
            live_bytes: Cell::new(0),
            copied: Cell::default(),
            copying: Cell::default(),
            freeze: Cell::new(MoveFreezeTimings::default()),
            promoted: Cell::new(false),
        }
    }

    /// The bytes that this move has copied so far and the time taken, including the pass in progress.
    pub(super) fn copied_so_far(&self) -> CopiedBytesAndTime {
        let running_us = self.copying.get().map_or(0, micros_since);
        self.copied.get().plus(self.live_bytes.get(), running_us)
    }

    /// Where this move's time has gone so far.
    pub(super) fn copy_times(&self) -> CopyTimes {
        self.times.get()
    }

    /// What has happened beside the operation that has just ended.
    pub(super) fn take_events(&self) -> Vec<InboundMoveInput> {
        self.events.take()
    }

    /// Performs the I/O that the move's state machine has requested, and returns the result as its next input.
    pub(super) async fn perform_effect(
        &self,
        effect: InboundMoveEffect,
        is_following: bool,
    ) -> InboundMoveInput {
        self.permit.release_unless_needed_for(&effect);
        self.boost.update_for_move_step(&effect);
        self.is_following.set(is_following);
        // Closing the streams can wait until the freeze is over. No step inside it reads them any more.
        if !is_following && !self.boost.is_active() {
            self.download.set(None);
            self.following_error.set(None);
        }
        match effect {
            InboundMoveEffect::CheckLocal => self.check_local().await,
            InboundMoveEffect::OpenStaging => self.open_staging().await,
            InboundMoveEffect::SetAside { decayed } => self.reset_staged_copy(true, &decayed).await,
            InboundMoveEffect::ResetStaging { decayed } => {
                self.reset_staged_copy(false, &decayed).await
            }
            InboundMoveEffect::TrimStaging { keep } => self.retain_staged_segments(&keep).await,
            InboundMoveEffect::OpenSource => self.open_source().await,
            InboundMoveEffect::CheckPrefixes { staged } => self.check_prefixes(&staged).await,
            InboundMoveEffect::RefreshSource => self.refresh(None).await,
            InboundMoveEffect::SteerSource(steer) => self.refresh(Some(steer)).await,
            InboundMoveEffect::CopyRanges {
                ranges,
                throttled,
                renew,
                report,
            } => {
                self.copy_segment_ranges(&ranges, throttled, renew, report)
                    .await
            }
            InboundMoveEffect::PrepareInstall { next, report } => {
                self.prepare_install(next, report).await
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
            InboundMoveEffect::Wait { ms } => {
                let sleep = glommio::timer::sleep(Duration::from_millis(ms));
                match self.interrupt.run_until_cancelled(sleep).await {
                    Ok(()) => InboundMoveInput::Timer,
                    Err(_) => InboundMoveInput::Interrupted,
                }
            }
            InboundMoveEffect::Interrupt
            | InboundMoveEffect::Log(_)
            | InboundMoveEffect::Done { .. } => {
                unreachable!("the task handles effects that want no answer")
            }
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

    async fn propose(&self, command: Command) -> InboundMoveInput {
        let flip = matches!(command, Command::CompleteMove { .. });
        if matches!(command, Command::BeginHandoff { .. }) {
            // Discard the timings of an earlier handoff's freeze.
            self.freeze.set(MoveFreezeTimings::default());
        } else if matches!(command, Command::ForcePromote { .. }) {
            self.promoted.set(true);
            // A forced promotion has no write freeze, so discard the timings of an earlier handoff attempt.
            self.freeze.set(MoveFreezeTimings::default());
        } else if flip {
            self.promoted.set(false);
        }
        let began = Instant::now();
        let lost = narad_base::failpoint::should_drop_reply(&command);
        // The order matters: the ownership change goes to the control core before the shard is given work.
        let asked = join(self.mover.ctx.propose_metadata_command(command), async {
            if flip {
                self.announce_installed();
            }
        });
        let (answer, ()) = asked.await;
        let outcome = match answer {
            _ if lost => ProposeOutcome::Unknown,
            Ok((_, Reply::Done { index })) => ProposeOutcome::Done { index },
            Ok((_, Reply::Refused { refusal })) => ProposeOutcome::Refused(refusal),
            Err(ProposeError::Unavailable { .. } | ProposeError::NotLeader { .. }) => {
                ProposeOutcome::NotProposed
            }
            Err(ProposeError::Unknown { .. }) => ProposeOutcome::Unknown,
        };
        if flip {
            let mut freeze = self.freeze.get();
            freeze.flip = Some((began, Instant::now()));
            freeze.split.flip_us = micros_since(began);
            self.freeze.set(freeze);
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
                let mut freeze = self.freeze.get();
                freeze.record_serving_start(since);
                self.freeze.set(freeze);
                InboundMoveInput::Serving
            }
            Ok(Err(fault)) => failed(fault),
            Err(error) => failed(error),
        }
    }
}
