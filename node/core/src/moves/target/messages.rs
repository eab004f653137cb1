//! Inputs and effects of the state machine of a move's target.
//!
//! Invariants: every effect that needs an answer gets exactly one input, listed at the effect; a
//! lost answer is an input too.

use super::report::SourcePartitionReport;
use super::verdict::ConfirmedAssignment;
use crate::ids::{CopyId, DeathGeneration, HandoffId, Offset, RaftIndex};
use crate::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use crate::meta::{Assignment, Command, Refusal};
use crate::moves::convergence::CatchUpStallReason;
use crate::moves::precedence::Standing;
use crate::moves::source::SourceRefusal;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The outcome of a Raft proposal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ProposeOutcome {
    /// The command was applied.
    Done {
        /// The command's log index.
        index: RaftIndex,
    },
    /// The command was committed, but its precondition failed when it was applied.
    Refused(Refusal),
    /// The command may or may not be applied, now or later.
    Unknown,
    /// The command was certainly not proposed.
    NotProposed,
}

/// An input to the state machine of a move's target: an operation's result, or an outside event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InboundMoveInput {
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
        /// The owner's death count, which a forced promotion must match.
        deaths: DeathGeneration,
    },
    /// The owner is alive, or has been since the forced-promotion timer started.
    OwnerAlive,
    /// More bytes were staged beside the outstanding operation: those that
    /// [`super::InboundMoveMachine::is_following`] allows, those that had arrived when a failure
    /// ended that, or the missing ones of PrepareInstall.
    Followed {
        /// All staged segments. They may reach beyond the source's last report.
        staged: Vec<SegmentState>,
    },
    /// A stream has named a high-watermark behind bytes that are staged.
    HwmNamed {
        /// The source shows all records below this offset.
        hwm: Offset,
    },
    /// The source has answered OpenSource, which may still fail at a later call.
    HwmHeard {
        /// The high-watermark in that answer.
        hwm: Offset,
    },
    /// The next SourceOpened is of a new session, so the source may run on a restored disk.
    SessionChanged,
    /// The source has described its log during a pass.
    Reported {
        /// The source's manifest, which may be newer than the ranges of the pass.
        manifest: Manifest,
    },
    /// A call to the source was answered.
    RoundTripMeasured {
        /// The duration of the call.
        us: u64,
    },
    /// What the move shares this node with has changed.
    StandingChanged(Standing),

    /// The result of CheckLocal: no real copy of the partition is on this node.
    LocalClear,
    /// The result of CheckLocal: this copy is to be salvaged and reclaimed first (rule R1).
    LocalOccupied {
        /// The old copy on this node.
        copy: CopyId,
    },
    /// The result of OpenStaging, and of the effects that take bytes out of the staging, with the
    /// durable staged state.
    StagingReady {
        /// Staged segments with their running digests, in offset order.
        staged: Vec<SegmentState>,
        /// The report saved in this move, if any.
        report: Option<SourcePartitionReport>,
    },
    /// The result of OpenSource.
    SourceOpened {
        /// The source's current manifest.
        manifest: Manifest,
        /// The partition's write rate in bytes/s.
        write_bytes_per_s: u64,
    },
    /// The result of OpenSource, CheckPrefixes, RefreshSource and FreezeSource: no answer came.
    SourceUnreachable {
        /// The cause of the failure, for logs and operators.
        why: String,
    },
    /// The result of OpenSource, CheckPrefixes, RefreshSource and FreezeSource: the source refused
    /// the request.
    SourceRefused(SourceRefusal),
    /// The result of CheckPrefixes with the source's comparison.
    PrefixesChecked {
        /// The segments whose staged prefix is the same at the source.
        matching: Vec<SegmentId>,
    },
    /// The result of CopyRanges: all ranges are staged; PrepareInstall makes them durable.
    Copied {
        /// All segments copied into the staging directory so far.
        staged: Vec<SegmentState>,
        /// The number of bytes copied.
        bytes: u64,
        /// Time taken to copy the ranges.
        elapsed_us: u64,
    },
    /// The result of CopyRanges: the channel broke, or bytes did not verify.
    CopyFailed {
        /// The staged segments that a restart would find.
        staged: Vec<SegmentState>,
        /// The cause of the failure, for logs and operators.
        why: String,
    },
    /// The result of CopyRanges: this node's disk has no room for the rest.
    NoRoom {
        /// The segments that are staged and durable so far.
        staged: Vec<SegmentState>,
        /// The cause of the failure, for logs and operators.
        why: String,
    },
    /// The result of SteerSource: the source now diverts new records to other partitions.
    Steered {
        /// The source's current manifest.
        manifest: Manifest,
        /// The partition's write rate in bytes/s.
        write_bytes_per_s: u64,
    },
    /// The result of RefreshSource, and SteerSource if the source diverts no records.
    Refreshed {
        /// The source's current manifest.
        manifest: Manifest,
        /// The partition's write rate in bytes/s.
        write_bytes_per_s: u64,
    },
    /// The result of PrepareInstall: the work that can precede the source's freeze is done.
    InstallPrepared {
        /// How long no bytes could be staged.
        us: u64,
    },
    /// The result of PrepareInstall: nothing was prepared, because the move had to wait for a
    /// handoff permit. The next PrepareInstall does not wait.
    WaitedForPermit,
    /// The outcome of the requested Raft proposal.
    Proposed(ProposeOutcome),
    /// The result of FreezeSource: the source has stopped appending.
    Frozen {
        /// The source's final manifest, taken after it stopped appending.
        capture: Manifest,
    },
    /// The result of FinishStaging: the staged copy matches the source's final manifest bit for
    /// bit, and recovers to that state.
    Finished,
    /// The result of FinishStaging: the staged copy differs from the source's final manifest.
    Mismatch {
        /// The difference, for logs and operators.
        why: String,
    },
    /// The result of Install: the staged copy was renamed into its final place.
    Installed,
    /// The metadata read after a Raft read barrier; `None` if no leader confirmed the barrier.
    Barrier(Option<ConfirmedAssignment>),
    /// The result of RollBack: the partition copy is back in the staging directory.
    RolledBack,
    /// The result of Serve: this node now serves the partition.
    Serving,
    /// The result of CloseSource, whether or not the call succeeded.
    SourceClosed,
    /// The requested sleep has elapsed.
    Timer,
    /// The result of Interrupt, unless the operation's own answer came first.
    Interrupted,
    /// The result of any effect on this node's disk or shard, including Serve, that failed.
    Failed {
        /// The cause of the failure, for logs and operators.
        why: String,
    },
    /// The node stops.
    Shutdown,
}

/// A byte range of one segment to copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SegmentByteRange {
    /// The segment that holds the range.
    pub segment: SegmentId,
    /// The first byte position to copy, which equals the length copied so far.
    pub from: u64,
    /// The exclusive end of the byte range; the source has synced the segment up to it.
    pub to: u64,
}

/// An action that a move's target asks its caller to perform. At most one effect that needs an
/// answer is outstanding.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum InboundMoveEffect {
    /// Ask the partition's shard for local copies. Result: LocalClear, LocalOccupied or Failed.
    CheckLocal,
    /// Open the staging directory of this move, or adopt the newest one of an earlier move of the
    /// partition, or create it. Result: StagingReady or Failed.
    OpenStaging,
    /// Open the copy session. Result: SourceOpened, SourceUnreachable or SourceRefused.
    OpenSource,
    /// Ask the source whether these staged prefixes are its own (rule R4). Result: PrefixesChecked,
    /// SourceUnreachable or SourceRefused.
    CheckPrefixes {
        /// The staged segments that are shorter than the source's.
        staged: Vec<SegmentState>,
    },
    /// The staged bytes are not the source's: set them aside until the owner serves, and begin an
    /// empty staging directory. Result: StagingReady or Failed.
    SetAside {
        /// Staged segments that the source has lost or changed, which are kept for the operator.
        decayed: Vec<SegmentId>,
    },
    /// The source's disk has gone back in time: have the staged records salvaged, and begin an
    /// empty staging directory. Result: StagingReady or Failed.
    RescueStaging(Divergence),
    /// The staged bytes are a damaged copy of the source's: begin an empty staging directory.
    /// Result: StagingReady or Failed.
    ResetStaging {
        /// Staged segments that the source has lost, or has sealed with other contents. If intact,
        /// they may be the only good copy, so they are kept for the operator.
        decayed: Vec<SegmentId>,
    },
    /// Drop staged segments that the source no longer keeps. Result: StagingReady or Failed.
    TrimStaging {
        /// The segments to keep.
        keep: Vec<SegmentId>,
    },
    /// Copy these ranges in order, verifying frames on arrival. Periodic checkpoints let a restart
    /// resume; PrepareInstall, or FinishStaging in the freeze, makes the rest durable. Result:
    /// Copied, CopyFailed or NoRoom.
    CopyRanges {
        /// The bytes that the staging directory lacks.
        ranges: Vec<SegmentByteRange>,
        /// The node's rate limit applies.
        throttled: bool,
        /// The handoff whose freeze timeout at the source is renewed as bytes arrive.
        renew: Option<HandoffId>,
    },
    /// Fetch the source's current manifest. Result: Refreshed, SourceUnreachable or SourceRefused.
    RefreshSource,
    /// Like RefreshSource, and ask the source to divert these records to the topic's other
    /// partitions. Result: as for RefreshSource, or Steered.
    SteerSource(crate::moves::Steer),
    /// Do all work that can precede the freeze, and save the report. This needs a handoff permit,
    /// so that the syncs of many moves do not queue inside their freezes. Result: InstallPrepared,
    /// WaitedForPermit or Failed.
    PrepareInstall {
        /// The copy's identity after the ownership change.
        next: CopyId,
        /// The short tail of the last report. It is fetched first if it comes quickly, because a
        /// copy without it cannot be promoted.
        missing: Vec<SegmentByteRange>,
    },
    /// Propose a Raft command. Result: Proposed.
    Propose(Command),
    /// Ask the source to stop appending. Result: Frozen, SourceUnreachable or SourceRefused.
    FreezeSource {
        /// The handoff that permits the freeze.
        handoff_id: HandoffId,
    },
    /// Check the installed copy against the source's final manifest, write its end state and the
    /// mark, sync. Result: Finished, Mismatch or Failed.
    FinishStaging {
        /// The manifest that the copy must match.
        capture: Manifest,
        /// The on-disk marker to write, which names the move that installed the copy (rule R3).
        mark: InstallMark,
        /// The copy's identity after the ownership change.
        next: CopyId,
    },
    /// Rename the staged copy into its real place, marked as still lacking its final state (R15).
    /// Result: Installed or Failed.
    Install {
        /// The copy's identity after the ownership change.
        next: CopyId,
    },
    /// Read the metadata after a Raft read barrier through the leader. Result: Barrier.
    QueryBarrier,
    /// Move the installed copy back into this move's staging; does nothing if it is not installed.
    /// Result: RolledBack or Failed.
    RollBack {
        /// The partition copy that the move has installed on this node.
        copy: CopyId,
    },
    /// Ask the shard to serve the copy. Result: Serving or Failed.
    Serve {
        /// The partition copy that the move has installed on this node.
        copy: CopyId,
    },
    /// Close the copy session, on a best-effort basis. Result: SourceClosed.
    CloseSource,
    /// Sleep. Unless the copy follows its source or has its end state, first make it and the
    /// report durable, since the source may stay away. Result: Timer.
    Wait {
        /// The length of the sleep.
        ms: u64,
    },
    /// Cancel the outstanding operation (a copy, a wait or a call to the source). Result: the
    /// operation's own if it finished first, else Interrupted.
    Interrupt,
    /// Write a line to the log. No answer.
    Log(MoveLoggingEvent),
    /// The worker has ended; no effect follows.
    Done {
        /// How the move ended.
        outcome: MoveOutcome,
    },
}

/// An event of a move that the I/O layer logs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum MoveLoggingEvent {
    /// One pass of copying the partition has ended.
    Pass {
        /// The number of the copy pass, from 1.
        pass: u32,
        /// Bytes copied in the pass.
        bytes: u64,
        /// The duration of the copy pass.
        elapsed_us: u64,
        /// Bytes left after the pass.
        tail: u64,
    },
    /// So little is left to copy that the source can be frozen.
    Converged {
        /// Bytes left to copy.
        tail: u64,
        /// The most uncopied bytes at which the copy counts as caught up.
        lag_bound: u64,
    },
    /// The copy is not catching up, so it asks to go before the node's other moves.
    AskedForPrecedence {
        /// Bytes left to copy.
        tail: u64,
    },
    /// The copy is not catching up, so the source is asked to divert new records to other
    /// partitions.
    Stalled {
        /// Bytes left to copy.
        tail: u64,
        /// The trend of the uncopied bytes that led to diverting records.
        why: CatchUpStallReason,
    },
    /// The copy cannot catch up with producers, so the rest is copied while the source is frozen.
    NotConverged {
        /// Bytes left to copy.
        tail: u64,
        /// The trend of the uncopied bytes that ended the catch-up phase.
        why: CatchUpStallReason,
    },
    /// An operation failed and will be retried.
    Retrying {
        /// The cause of the failure, for logs and operators.
        why: String,
    },
    /// The owner is dead and the staged copy is being promoted.
    Promoting {
        /// How many times the owner has been marked dead.
        deaths: DeathGeneration,
        /// The offset after the last staged record.
        staged_end: Offset,
        /// The last high-watermark that the owner has reported, or named behind the staged bytes.
        told_hwm: Offset,
    },
}

/// How a move ended at the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveOutcome {
    /// This node owns and serves the partition.
    Flipped,
    /// This node owned the partition and has since lost it, so its copy belongs to a past epoch.
    FlippedAndEnded,
    /// The metadata shows another move or another owner. The staging directory is left for a later
    /// move or the janitor.
    Superseded,
    /// An operator or the planner cancelled the move, and the owner is unchanged. The staging
    /// directory is left as for `Superseded`.
    Cancelled,
    /// This node's disk was full and the move was given up. The staging directory may be deleted as
    /// soon as the owner confirms that it serves.
    NoRoom,
    /// The topic was deleted; the staged copy is of no use.
    TopicGone,
    /// The node is stopping; the move resumes at its next start.
    Stopped,
}

/// Where a staged copy and its source's log part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Divergence {
    /// The base of the first staged segment that differs. The source has the records below it.
    pub from: Offset,
    /// That segment at the source. If the staged one begins with it, those records are safe.
    pub at_source: Option<SegmentState>,
}
