//! The I/O side of one inbound move, which performs the effects that the move's state machine requests.
//!
//! Invariants: every effect is answered by exactly one input; local disk failures, network failures
//! and refusals are distinct inputs; the source's report is durable before the worker relies on it.

mod damage;
mod staged;

use super::Mover;
use super::history::{CopyTotals, FreezeTimings, us_since};
use super::interrupt::Interrupt;
use super::permit::HandoffPermit;
use super::priority::PriorityBoost;
use super::report_file::SavedReport;
use super::source::MoveSourceClient;
use crate::messages::{LocalCopies, MoveRequest, ProposeError};
use futures::future::join;
use narad_core::ids::{CopyId, Epoch, HandoffId, MoveId, NodeId, PartitionKey};
use narad_core::manifest::SegmentState;
use narad_core::meta::{Command, Reply};
use narad_core::moves::Steer;
use narad_core::moves::tail::Tail;
use narad_core::moves::target::{
    ConfirmedAssignment, OwnerLiveness, ProposeOutcome, SourceReport, TargetEffect, TargetInput,
};
use narad_storage::{InstalledCopy, Staging};
use narad_wire::bulk::BulkStream;
use narad_wire::convert::CopyManifest;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The I/O state of one move: its staging, streams, permit and measurements.
pub(super) struct MoveDriver {
    mover: Rc<Mover>,
    key: PartitionKey,
    move_id: MoveId,
    epoch: Epoch,
    source: MoveSourceClient,
    /// The move's staging directory, kept open between operations. Each operation takes it and puts it back.
    staging: RefCell<Option<Staging>>,
    streams: RefCell<Vec<BulkStream>>,
    token: Cell<u64>,
    /// The partition's size and write rate, as the source last reported them.
    source_bytes: Cell<u64>,
    write_bytes_per_s: Cell<u64>,
    /// The log's last bytes, which came with the freeze response, until they are written to the staging directory.
    tail: Cell<Option<Tail>>,
    pub(super) damage: RefCell<damage::Damage>,
    saved: RefCell<SavedReport>,
    /// The source's latest report of its log, which may not be saved on disk yet.
    latest_report: RefCell<Option<SourceReport>>,
    /// When the move last saved the source's report to disk.
    saved_at: Cell<Option<Instant>>,
    permit: HandoffPermit,
    boost: PriorityBoost,
    /// The installed copy's description, sent to the shard once the ownership change is proposed.
    installed: RefCell<Option<(CopyId, InstalledCopy)>>,
    pub(super) interrupt: Interrupt,
    /// Bytes received by the copy in progress.
    pub(super) live_bytes: Cell<u64>,
    /// The bytes and duration of this move's finished copy passes.
    copied: Cell<CopyTotals>,
    /// When the copy in progress began.
    copying: Cell<Option<Instant>>,
    pub(super) freeze: Cell<FreezeTimings>,
    /// Whether the proposed ownership change is a forced promotion, because the source is dead.
    pub(super) promoted: Cell<bool>,
}

fn failed(why: impl std::fmt::Display) -> TargetInput {
    TargetInput::Failed {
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

impl MoveDriver {
    pub(super) fn new(
        mover: Rc<Mover>,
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
            boost: PriorityBoost::new(mover.priority.clone()),
            mover,
            key,
            move_id,
            epoch,
            source,
            staging: RefCell::new(None),
            streams: RefCell::new(Vec::new()),
            token: Cell::new(0),
            source_bytes: Cell::new(0),
            write_bytes_per_s: Cell::new(0),
            tail: Cell::new(None),
            damage: RefCell::default(),
            saved: RefCell::default(),
            latest_report: RefCell::new(None),
            saved_at: Cell::new(None),
            installed: RefCell::new(None),
            interrupt: Interrupt::default(),
            live_bytes: Cell::new(0),
            copied: Cell::default(),
            copying: Cell::default(),
            freeze: Cell::new(FreezeTimings::default()),
            promoted: Cell::new(false),
        }
    }

    /// The bytes that this move has copied so far and the time taken, including the pass in progress.
    pub(super) fn copy_totals(&self) -> CopyTotals {
        let running_us = self.copying.get().map_or(0, us_since);
        self.copied.get().plus(self.live_bytes.get(), running_us)
    }

    /// Performs the I/O that the move's state machine has requested, and returns the result as its next input.
    pub(super) async fn perform(&self, effect: TargetEffect) -> TargetInput {
        self.permit.release_unless_needed_for(&effect);
        self.boost.update_for_effect(&effect);
        match effect {
            TargetEffect::CheckLocal => self.check_local().await,
            TargetEffect::OpenStaging => self.open_staging().await,
            TargetEffect::SetAside { decayed } => self.start_over(true, &decayed).await,
            TargetEffect::ResetStaging { decayed } => self.start_over(false, &decayed).await,
            TargetEffect::TrimStaging { keep } => self.trim_staging(&keep).await,
            TargetEffect::OpenSource => self.open_source().await,
            TargetEffect::CheckPrefixes { staged } => self.check_prefixes(&staged).await,
            TargetEffect::RefreshSource => self.refresh(None).await,
            TargetEffect::SteerSource(steer) => self.refresh(Some(steer)).await,
            TargetEffect::CopyRanges {
                ranges,
                throttled,
                renew,
                report,
            } => self.copy(&ranges, throttled, renew, report).await,
            TargetEffect::PrepareInstall { next, report } => {
                self.prepare_install(next, report).await
            }
            TargetEffect::Propose(command) => self.propose(command).await,
            TargetEffect::FreezeSource { handoff_id } => self.freeze_source(handoff_id).await,
            TargetEffect::FinishStaging {
                capture,
                mark,
                next,
            } => self.finish(&capture, mark, next).await,
            TargetEffect::Install { next } => self.install(next).await,
            TargetEffect::QueryBarrier => self.barrier().await,
            TargetEffect::RollBack { copy } => self.roll_back(copy).await,
            TargetEffect::Serve { copy } => self.serve(copy).await,
            TargetEffect::CloseSource => {
                self.source.close().await;
                TargetInput::SourceClosed
            }
            TargetEffect::Wait { ms } => {
                let sleep = glommio::timer::sleep(Duration::from_millis(ms));
                match self.interrupt.run_until_stopped(sleep).await {
                    Ok(()) => TargetInput::Timer,
                    Err(_) => TargetInput::Interrupted,
                }
            }
            TargetEffect::Interrupt | TargetEffect::Log(_) | TargetEffect::Done { .. } => {
                unreachable!("the task handles effects that want no answer")
            }
        }
    }

    async fn check_local(&self) -> TargetInput {
        let key = self.key;
        let asked = self
            .mover
            .ctx
            .shard(key)
            .ask(|answer| MoveRequest::CheckLocal { key, answer })
            .await;
        match asked {
            Ok(LocalCopies::Clear) => TargetInput::LocalClear,
            Ok(LocalCopies::Occupied { copy } | LocalCopies::Unknown { copy }) => {
                TargetInput::LocalOccupied { copy }
            }
            Err(error) => failed(error),
        }
    }

    async fn open_source(&self) -> TargetInput {
        let opening = async {
            let mut copy = self.source.open(self.epoch).await?;
            if self.recheck_suspects().await? {
                (copy, _) = self.source.refresh_manifest(None).await?;
            }
            self.follow_leases(copy.bulk_token).await;
            Ok::<_, super::source::CallError>(copy)
        };
        match self.interrupt.run_until_stopped(opening).await {
            Ok(Ok(copy)) => {
                self.note_source(&copy);
                TargetInput::SourceOpened {
                    manifest: copy.manifest,
                    write_bytes_per_s: copy.write_bytes_per_s,
                }
            }
            Ok(Err(error)) => error.into(),
            Err(_) => TargetInput::Interrupted,
        }
    }

    fn note_source(&self, copy: &CopyManifest) {
        self.token.set(copy.bulk_token);
        self.source_bytes.set(total_bytes(&copy.manifest.segments));
        self.write_bytes_per_s.set(copy.write_bytes_per_s);
        self.damage.borrow_mut().set_manifest(&copy.manifest);
    }

    /// Has the shard copy the source's lease changes ahead of time, so that few remain at the ownership change.
    async fn follow_leases(&self, bulk_token: u64) {
        let (key, epoch) = (self.key, self.epoch);
        let request = |answer| MoveRequest::FollowLeases {
            copy: CopyId { key, epoch },
            bulk_token,
            answer,
        };
        // The request fails only when the node is stopping.
        let _ = self.mover.ctx.shard(key).ask(request).await;
    }

    async fn refresh(&self, steer: Option<Steer>) -> TargetInput {
        let refreshing = async {
            // Measure the uncopied tail of the log last, because it grows while the leases are copied.
            self.follow_leases(self.token.get()).await;
            self.source.refresh_manifest(steer).await
        };
        match self.interrupt.run_until_stopped(refreshing).await {
            Ok(Ok((copy, steering))) => {
                self.note_source(&copy);
                let (manifest, write_bytes_per_s) = (copy.manifest, copy.write_bytes_per_s);
                if steering {
                    TargetInput::Steered {
                        manifest,
                        write_bytes_per_s,
                    }
                } else {
                    TargetInput::Refreshed {
                        manifest,
                        write_bytes_per_s,
                    }
                }
            }
            Ok(Err(error)) => error.into(),
            Err(_) => TargetInput::Interrupted,
        }
    }

    async fn check_prefixes(&self, staged: &[SegmentState]) -> TargetInput {
        let mut matching = Vec::new();
        for segment in staged {
            match self
                .interrupt
                .run_until_stopped(self.source.prefix_matches(segment))
                .await
            {
                Ok(Ok(true)) => matching.push(segment.id),
                Ok(Ok(false)) => {}
                Ok(Err(error)) => return error.into(),
                Err(_) => return TargetInput::Interrupted,
            }
        }
        TargetInput::PrefixesChecked { matching }
    }

    async fn propose(&self, command: Command) -> TargetInput {
        let flip = matches!(command, Command::CompleteMove { .. });
        if matches!(command, Command::BeginHandoff { .. }) {
            // Discard the timings of an earlier handoff's freeze.
            self.freeze.set(FreezeTimings::default());
        } else if matches!(command, Command::ForcePromote { .. }) {
            self.promoted.set(true);
            // A forced promotion has no write freeze, so discard the timings of an earlier handoff attempt.
            self.freeze.set(FreezeTimings::default());
        } else if flip {
            self.promoted.set(false);
        }
        let began = Instant::now();
        let lost = crate::failpoint::loses_reply(&command);
        // The order matters: the ownership change goes to the control core before the shard is given work.
        let asked = join(self.mover.ctx.propose(command), async {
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
            freeze.split.flip_us = us_since(began);
            self.freeze.set(freeze);
        }
        TargetInput::Proposed(outcome)
    }

    /// Describes the installed copy to the shard. This only saves the shard some disk reads, so the
    /// message is dropped if the shard's queue is full.
    fn announce_installed(&self) {
        if let Some((copy, installed)) = self.installed.take() {
            let shard = self.mover.ctx.shard(self.key);
            let _ = shard.try_send(MoveRequest::Installed { copy, installed }.into());
        }
    }

    async fn freeze_source(&self, handoff_id: HandoffId) -> TargetInput {
        self.freeze.set(FreezeTimings {
            requested_at: Some(Instant::now()),
            ..FreezeTimings::default()
        });
        let staged = self
            .staging
            .borrow()
            .as_ref()
            .and_then(|staging| staging.progress().pop());
        match self
            .interrupt
            .run_until_stopped(self.source.freeze(handoff_id, staged))
            .await
        {
            Ok(Ok(capture)) => {
                self.tail.set(capture.tail);
                let mut freeze = self.freeze.get();
                freeze.split.settle_us = capture.settle_us;
                self.freeze.set(freeze);
                self.damage.borrow_mut().set_manifest(&capture.manifest);
                TargetInput::Frozen {
                    capture: capture.manifest,
                }
            }
            Ok(Err(error)) => error.into(),
            Err(_) => TargetInput::Interrupted,
        }
    }

    async fn barrier(&self) -> TargetInput {
        let ctx = &self.mover.ctx;
        if let Err(error) = ctx.barrier().await {
            tracing::debug!(key = %self.key, %error, "no barrier");
            return TargetInput::Barrier(None);
        }
        let state = ctx.state();
        let assignment = state.assignment(self.key).cloned();
        let owner = assignment
            .as_ref()
            .and_then(|a| state.members.get(&a.owner))
            .map(|member| OwnerLiveness {
                status: member.status,
                deaths: member.deaths,
            });
        TargetInput::Barrier(Some(ConfirmedAssignment { assignment, owner }))
    }

    async fn serve(&self, copy: CopyId) -> TargetInput {
        let asked = self
            .mover
            .ctx
            .shard(copy.key)
            .ask(|answer| MoveRequest::Serve { copy, answer })
            .await;
        match asked {
            Ok(Ok(since)) => {
                let mut freeze = self.freeze.get();
                freeze.record_serving_start(since);
                self.freeze.set(freeze);
                TargetInput::Serving
            }
            Ok(Err(fault)) => failed(fault),
            Err(error) => failed(error),
        }
    }
}
