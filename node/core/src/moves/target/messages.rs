//! Inputs and effects of the state machine of a move's target.
//!
//! Invariants: every effect that needs an answer gets exactly one input, listed at the effect; a
//! lost answer is an input too.

use super::verdict::ConfirmedAssignment;
use crate::ids::{CopyId, DeathGeneration, HandoffId, MoveId, Offset, RaftIndex};
use crate::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use crate::meta::{Assignment, Command, Refusal};
use crate::moves::convergence::Stall;
use crate::moves::source::SourceRefusal;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The partition's state from one answer of the source, saved with the staged copy. A promotion
/// checks the copy against it, and takes its HWM, frontier, marks and start from it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SourceReport {
    /// The move that received the report (rule R12).
    pub move_id: MoveId,
    /// The source's manifest, without segments.
    pub manifest: Manifest,
}

/// The outcome of a Raft proposal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ProposeOutcome {
    /// The command was applied.
    Done {
        /// The command's log index.
        index: RaftIndex,
    },
    /// A guard refused the command when it was applied.
    Refused(Refusal),
    /// The command may or may not be applied, now or later.
    Unknown,
    /// The command was certainly not proposed.
    NotProposed,
}

/// An event for the worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetInput {
    /// Starts the worker.
    Start,
    /// Metadata up to `index` is applied here.
    AssignmentApplied {
        /// The metadata version.
        index: RaftIndex,
        /// The partition's assignment in that version; `None` if the topic is gone.
        assignment: Option<Assignment>,
    },
    /// The owner has been dead for the force-promote time, as far as this node can tell.
    OwnerDeadLongEnough {
        /// The death that a promotion must name.
        deaths: DeathGeneration,
    },
    /// The owner is alive, or the death that was being timed has ended.
    OwnerAlive,

    /// Answers CheckLocal: no real copy of the partition is on this node.
    LocalClear,
    /// Answers CheckLocal: this copy is to be salvaged and reclaimed first (rule R1).
    LocalOccupied {
        /// The old copy on this node.
        copy: CopyId,
    },
    /// Answers OpenStaging, SetAside, ResetStaging and TrimStaging with the durable staged state.
    StagingReady {
        /// Staged segments with their running digests, in offset order.
        staged: Vec<SegmentState>,
        /// The report saved in this move, if any.
        report: Option<SourceReport>,
    },
    /// Answers OpenSource.
    SourceOpened {
        /// The source's current manifest.
        manifest: Manifest,
        /// The partition's write rate, W.
        write_bytes_per_s: u64,
    },
    /// Answers OpenSource, CheckPrefixes, RefreshSource and FreezeSource: no answer came.
    SourceUnreachable {
        /// The cause, for logs and operators.
        why: String,
    },
    /// Answers the same four: the source refused.
    SourceRefused(SourceRefusal),
    /// Answers CheckPrefixes with the source's comparison.
    PrefixesChecked {
        /// The segments whose staged prefix is the same at the source.
        matching: Vec<SegmentId>,
    },
    /// Answers CopyRanges: all ranges are staged; PrepareInstall makes them durable.
    Copied {
        /// Everything staged now.
        staged: Vec<SegmentState>,
        /// Bytes of these ranges.
        bytes: u64,
        /// Time taken to copy them.
        elapsed_us: u64,
    },
    /// Answers CopyRanges: the channel broke, or bytes did not verify.
    CopyFailed {
        /// The staged segments that a restart would find.
        staged: Vec<SegmentState>,
        /// The cause, for logs and operators.
        why: String,
    },
    /// Answers CopyRanges: this node's disk has no room for the rest.
    NoRoom {
        /// The segments that are staged and durable so far.
        staged: Vec<SegmentState>,
        /// The cause, for logs and operators.
        why: String,
    },
    /// Answers SteerSource: the source is steering.
    Steered {
        /// The source's current manifest.
        manifest: Manifest,
        /// The partition's write rate, W.
        write_bytes_per_s: u64,
    },
    /// Answers RefreshSource, and SteerSource if the source is not steering.
    Refreshed {
        /// The source's current manifest.
        manifest: Manifest,
        /// The partition's write rate, W.
        write_bytes_per_s: u64,
    },
    /// Answers PrepareInstall.
    InstallPrepared,
    /// Answers PrepareInstall: nothing was prepared, because the move had to wait for a handoff
    /// permit. The next PrepareInstall does not wait.
    WaitedForPermit,
    /// Answers Propose.
    Proposed(ProposeOutcome),
    /// Answers FreezeSource.
    Frozen {
        /// The final capture.
        capture: Manifest,
    },
    /// Answers FinishStaging: the staged copy is the capture, bit for bit, and recovers to it.
    Finished,
    /// Answers FinishStaging: the staged copy differs from the capture.
    Mismatch {
        /// The difference, for logs and operators.
        why: String,
    },
    /// Answers Install.
    Installed,
    /// Answers QueryBarrier; `None` if no leader confirmed the barrier.
    Barrier(Option<ConfirmedAssignment>),
    /// Answers RollBack.
    RolledBack,
    /// Answers Serve.
    Serving,
    /// Answers CloseSource, whether or not the call succeeded.
    SourceClosed,
    /// Answers Wait.
    Timer,
    /// Answers Interrupt, unless the operation's own answer came first.
    Interrupted,
    /// Answers any effect on this node's disk or shard, including Serve, that failed.
    Failed {
        /// The cause, for logs and operators.
        why: String,
    },
    /// The node stops.
    Shutdown,
}

/// A byte range of one segment to copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CopyRange {
    /// The segment that holds the range.
    pub segment: SegmentId,
    /// First byte; equals the staged length.
    pub from: u64,
    /// Byte after the last; a durable length of the source.
    pub to: u64,
}

/// An action that a move's target asks its caller to perform. At most one effect that needs an answer is outstanding.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TargetEffect {
    /// Ask the partition's shard for local copies. Answer: LocalClear, LocalOccupied or Failed.
    CheckLocal,
    /// Open the staging of this move, or adopt the newest one of an earlier move of the partition,
    /// or create it. Answer: StagingReady or Failed.
    OpenStaging,
    /// Open the copy session. Answer: SourceOpened, SourceUnreachable or SourceRefused.
    OpenSource,
    /// Ask the source whether these staged prefixes are its own (rule R4). Answer: PrefixesChecked,
    /// SourceUnreachable or SourceRefused.
    CheckPrefixes {
        /// The staged segments that are shorter than the source's.
        staged: Vec<SegmentState>,
    },
    /// The staged bytes are not the source's: set them aside until the owner serves, and begin an
    /// empty staging. Answer: StagingReady or Failed.
    SetAside {
        /// As in ResetStaging.
        decayed: Vec<SegmentId>,
    },
    /// The staged bytes are a damaged copy of the source's: begin an empty staging. Answer:
    /// StagingReady or Failed.
    ResetStaging {
        /// Staged segments that the source has lost, or has sealed with other contents. If intact,
        /// they may be the only good copy, so they are kept for the operator.
        decayed: Vec<SegmentId>,
    },
    /// Drop staged segments that the source no longer keeps. Answer: StagingReady or Failed.
    TrimStaging {
        /// The segments to keep.
        keep: Vec<SegmentId>,
    },
    /// Copy these ranges in order, verifying frames on arrival. Periodic checkpoints let a restart
    /// resume; PrepareInstall, or FinishStaging in the freeze, makes the rest durable. Answer:
    /// Copied, CopyFailed or NoRoom.
    CopyRanges {
        /// The bytes that the staging lacks.
        ranges: Vec<CopyRange>,
        /// The node's rate limit applies.
        throttled: bool,
        /// The source is frozen: renew its time to live for this handoff as bytes arrive.
        renew: Option<HandoffId>,
        /// The report that covers the ranges. It is saved periodically, and by PrepareInstall.
        report: SourceReport,
    },
    /// Fetch the source's current manifest. Answer: Refreshed, SourceUnreachable or SourceRefused.
    RefreshSource,
    /// Like RefreshSource, and ask the source to steer these records to siblings. Answer: as for
    /// RefreshSource, or Steered.
    SteerSource(crate::moves::Steer),
    /// Do all work that can precede the freeze, and save `report`. This needs a handoff permit, so
    /// that the syncs of many moves do not queue inside their freezes. Answer: InstallPrepared,
    /// WaitedForPermit or Failed.
    PrepareInstall {
        /// The copy's identity after the flip.
        next: CopyId,
        /// The source's latest report.
        report: SourceReport,
    },
    /// Propose a command. Answer: Proposed.
    Propose(Command),
    /// Freeze the source. Answer: Frozen, SourceUnreachable or SourceRefused.
    FreezeSource {
        /// The handoff that permits the freeze.
        handoff_id: HandoffId,
    },
    /// Check the installed copy against the capture, write its end state and the mark, sync. Answer:
    /// Finished, Mismatch or Failed.
    FinishStaging {
        /// The manifest that the copy must match.
        capture: Manifest,
        /// The install mark to write (rule R3).
        mark: InstallMark,
        /// The copy's identity after the flip.
        next: CopyId,
    },
    /// Rename the staged copy into its real place, marked as having no capture (R15). Answer: Installed or Failed.
    Install {
        /// The copy's identity after the flip.
        next: CopyId,
    },
    /// Read the metadata after a Raft read barrier through the leader. Answer: Barrier.
    QueryBarrier,
    /// Move the installed copy back into this move's staging; does nothing if it is not installed.
    /// Answer: RolledBack or Failed.
    RollBack {
        /// The installed copy.
        copy: CopyId,
    },
    /// Ask the shard to serve the copy. Answer: Serving or Failed.
    Serve {
        /// The installed copy.
        copy: CopyId,
    },
    /// Close the copy session, on a best-effort basis. Answer: SourceClosed.
    CloseSource,
    /// Sleep. Answer: Timer.
    Wait {
        /// The length of the sleep.
        ms: u64,
    },
    /// Cancel the outstanding operation (a copy, a wait or a call to the source). Answer: the
    /// operation's own if it finished first, else Interrupted.
    Interrupt,
    /// Write a line to the log. No answer.
    Log(LogEvent),
    /// The worker has ended; no effect follows.
    Done {
        /// How the move ended.
        outcome: MoveOutcome,
    },
}

/// An event of a move that the I/O layer logs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LogEvent {
    /// A pass ended.
    Pass {
        /// The pass's number, from 1.
        pass: u32,
        /// Bytes copied.
        bytes: u64,
        /// The pass's duration.
        elapsed_us: u64,
        /// Bytes left after the pass.
        tail: u64,
    },
    /// The tail is short enough.
    Converged {
        /// Bytes left.
        tail: u64,
        /// The largest tail that counts as converged, in bytes.
        lag_bound: u64,
    },
    /// The tail does not shrink; the source is asked to steer.
    Stalled {
        /// Bytes left.
        tail: u64,
        /// The trend that ended plain passes.
        why: Stall,
    },
    /// The tail will not become short; the freeze will drain it.
    NotConverged {
        /// Bytes left.
        tail: u64,
        /// The trend that ended the catch-up.
        why: Stall,
    },
    /// An operation failed and will be retried.
    Retrying {
        /// The cause, for logs and operators.
        why: String,
    },
    /// The owner is dead and the staged copy is being promoted.
    Promoting {
        /// The owner's death.
        deaths: DeathGeneration,
        /// The offset after the last staged record.
        staged_end: Offset,
        /// The HWM in the owner's last report.
        told_hwm: Offset,
    },
}

/// How a move ended at the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveOutcome {
    /// This node owns and serves the partition.
    Flipped,
    /// This node owned the partition and has since lost it, so its copy is an ended one.
    FlippedAndEnded,
    /// The metadata shows another move or another owner. The staging is left for a later move or
    /// the janitor.
    Superseded,
    /// An operator or the planner cancelled the move, and the owner is unchanged. The staging is
    /// left as for `Superseded`.
    Cancelled,
    /// This node's disk was full and the slot was given up. The staging may be deleted as soon as
    /// the owner confirms that it serves.
    NoRoom,
    /// The topic was deleted; the staged copy is of no use.
    TopicGone,
    /// The node is stopping; the move resumes at its next start.
    Stopped,
}
