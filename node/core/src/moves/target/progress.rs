//! The progress of a move, as `narad cluster moves` shows it.
//!
//! Invariants: progress is for display; no decision of the worker depends on it.

use super::{InboundMoveMachine, InboundMoveStep, MoveWorkerState};
use crate::ids::{MoveId, NodeId, PartitionKey};
use crate::moves::convergence::CatchUpStallReason;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The phase of a move at its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MovePhase {
    /// The move has not begun, an old copy of the partition must first be removed from the target,
    /// or another move has precedence.
    Waiting,
    /// The copy session is being opened, or the source does not answer.
    Opening,
    /// The target copies the log while the source still accepts records.
    CatchUp,
    /// The handoff is being recorded in Raft, or the source is being asked to stop appending.
    Freezing,
    /// The source has stopped appending; the remaining bytes are copied and verified.
    Finalizing,
    /// The copy is installed and the ownership change is proposed.
    Flipping,
    /// Whether the ownership change took place is not known.
    Unknown,
    /// The ownership change was refused; the copy goes back into staging.
    RollingBack,
    /// The target has become the owner, and its shard opens the copied log.
    TakingOver,
    /// The move is over.
    Ended,
}

/// A snapshot of one move's progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MoveProgress {
    /// The moving partition.
    pub key: PartitionKey,
    /// The Raft log index that began the move.
    pub move_id: MoveId,
    /// The source node.
    pub from: NodeId,
    /// The worker's current phase.
    pub phase: MovePhase,
    /// Bytes staged and durable.
    pub bytes_done: u64,
    /// Bytes not yet staged, by the source's latest manifest.
    pub bytes_left: u64,
    /// The copy bandwidth, once measured.
    pub bytes_per_s: Option<u64>,
    /// The write rate, as the source last reported it.
    pub write_bytes_per_s: u64,
    /// The number of copy passes in the latest catch-up phase.
    pub passes: u32,
    /// The bytes left to copy, before each copy pass and at the end of the catch-up, and at the
    /// freeze if they exceed the bound by then.
    pub tails: Vec<u64>,
    /// Whether the latest catch-up converged, once it ended.
    pub converged: Option<bool>,
    /// Why the catch-up did not converge.
    pub stall: Option<CatchUpStallReason>,
    /// How many handoffs of ownership this move has attempted.
    pub handoffs: u32,
    /// The latest error, for operators.
    pub last_error: Option<String>,
}

impl MoveProgress {
    pub(super) fn new(key: PartitionKey, move_id: MoveId, from: NodeId) -> Self {
        Self {
            key,
            move_id,
            from,
            phase: MovePhase::Waiting,
            bytes_done: 0,
            bytes_left: 0,
            bytes_per_s: None,
            write_bytes_per_s: 0,
            passes: 0,
            tails: Vec::new(),
            converged: None,
            stall: None,
            handoffs: 0,
            last_error: None,
        }
    }
}

impl InboundMoveMachine {
    pub(super) fn phase(&self) -> MovePhase {
        let step = match self.state {
            MoveWorkerState::New => return MovePhase::Waiting,
            MoveWorkerState::Ended => return MovePhase::Ended,
            MoveWorkerState::Busy(step) | MoveWorkerState::Pausing(step) => step,
        };
        match step {
            _ if self.waits_for().is_some() => MovePhase::Waiting,
            InboundMoveStep::CheckLocal => MovePhase::Waiting,
            InboundMoveStep::OpenStaging
            | InboundMoveStep::OpenSource
            | InboundMoveStep::CheckPrefixes
            | InboundMoveStep::SetAside
            | InboundMoveStep::Rescue
            | InboundMoveStep::Trim => MovePhase::Opening,
            InboundMoveStep::Reset
            | InboundMoveStep::Pass
            | InboundMoveStep::Refresh
            | InboundMoveStep::Prepare
            | InboundMoveStep::GiveUp => MovePhase::CatchUp,
            InboundMoveStep::Begin
            | InboundMoveStep::AskHandoff
            | InboundMoveStep::Install
            | InboundMoveStep::Freeze
            | InboundMoveStep::Cancel => MovePhase::Freezing,
            InboundMoveStep::CopyTail | InboundMoveStep::Finish => MovePhase::Finalizing,
            InboundMoveStep::Flip => MovePhase::Flipping,
            InboundMoveStep::AskFlip => MovePhase::Unknown,
            InboundMoveStep::RollBack => MovePhase::RollingBack,
            InboundMoveStep::Serve => MovePhase::TakingOver,
            InboundMoveStep::Close => MovePhase::Ended,
        }
    }
}
