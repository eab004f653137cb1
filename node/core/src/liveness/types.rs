//! The inputs, effects and timeouts of the leader's failure detector.
//!
//! Invariants: heartbeat < lease, and lease + drift < dead-after < force-promote-after. The
//! defaults satisfy this, and the detector accepts no timeouts that do not.

use crate::defaults::{
    CLOCK_DRIFT_MS, DEAD_AFTER_MS, FORCE_PROMOTE_AFTER_MS, HEARTBEAT_MS, MEMBERS_MAX,
    MOVE_WRITE_LEASE_MS,
};
use crate::ids::{MonoMs, NodeId, NodeIncarnation, RaftIndex, RaftTerm};
use crate::meta::{Command, MetaState};
use core::fmt;

/// The timeouts of failure detection and fencing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LivenessTimeouts {
    /// Interval of heartbeats.
    pub heartbeat_ms: u64,
    /// How long an answered heartbeat lets the owner of a moving partition append, counted from its
    /// sending.
    pub lease_ms: u64,
    /// Allowance for drift between two clocks over a lease.
    pub drift_ms: u64,
    /// Silence after which a member is marked dead.
    pub dead_after_ms: u64,
    /// How long a member must be silent before the targets of its moving partitions may become
    /// their owners by force.
    pub force_promote_after_ms: u64,
    /// The least time between two quorum rounds, so that heartbeats share them.
    pub round_spacing_ms: u64,
}

impl Default for LivenessTimeouts {
    fn default() -> Self {
        Self {
            heartbeat_ms: HEARTBEAT_MS,
            lease_ms: MOVE_WRITE_LEASE_MS,
            drift_ms: CLOCK_DRIFT_MS,
            dead_after_ms: DEAD_AFTER_MS,
            force_promote_after_ms: FORCE_PROMOTE_AFTER_MS,
            round_spacing_ms: round_spacing_ms(HEARTBEAT_MS, MOVE_WRITE_LEASE_MS),
        }
    }
}

impl LivenessTimeouts {
    /// Whether each timeout is shorter than the next, as the safety of a forced promotion requires.
    pub const fn are_ordered(&self) -> bool {
        self.heartbeat_ms > 0
            && self.heartbeat_ms < self.lease_ms
            && self.lease_ms.saturating_add(self.drift_ms) < self.dead_after_ms
            && self.dead_after_ms < self.force_promote_after_ms
    }
}

/// A quarter of the heartbeats' interval. It takes little of a call's deadline, and little of the
/// time by which a lease outlasts that interval.
pub fn round_spacing_ms(heartbeat_ms: u64, lease_ms: u64) -> u64 {
    let slack_ms = lease_ms.saturating_sub(heartbeat_ms);
    heartbeat_ms.min(HEARTBEAT_MS).min(slack_ms) / 4
}

/// The most heartbeats that may wait for a response: a few per member.
pub const PENDING_HEARTBEATS_MAX: usize = 4 * MEMBERS_MAX;

/// The caller's id for a heartbeat that waits for its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HeartbeatId(pub u64);

/// Identifies one quorum round, which confirms that this node is still the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeadershipCheckId(pub u64);

/// An event for the failure detector.
#[derive(Debug)]
pub enum LivenessInput<'a> {
    /// This node is now the Raft leader.
    Leading {
        /// The Raft term in which this node leads.
        term: RaftTerm,
    },
    /// This node does not lead (any more).
    Following,
    /// This metadata is applied here. Sent whether or not this node is the leader.
    Applied(&'a MetaState),
    /// A heartbeat has arrived.
    Beat {
        /// The id that the response refers to.
        beat: HeartbeatId,
        /// The sending node.
        node: &'a NodeId,
        /// The incarnation of the sender's process.
        incarnation: NodeIncarnation,
    },
    /// A quorum round, which checks that this node is still the leader, has ended.
    Round {
        /// The id of the quorum round that has ended.
        round: LeadershipCheckId,
        /// The Raft read index that the quorum round confirmed; `None` if the round failed.
        commit: Option<RaftIndex>,
    },
    /// A Raft proposal to mark `node` dead or alive has ended.
    Proposed {
        /// The member that the proposal was about.
        node: NodeId,
        /// The proposal's outcome.
        end: ProposalResult,
    },
    /// The time that [`LivenessEffect::HoldRound`] named has come.
    RoundDue,
    /// A timer tick, sent at least once per heartbeat interval.
    Tick,
}

/// How a proposal has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalResult {
    /// The proposal is in the log at this index: applied, or refused by a guard.
    Logged(RaftIndex),
    /// The proposal is certainly not in the log.
    NotProposed,
    /// The proposal may be in the log, now or later; it is repeated until that is known.
    Unknown,
}

/// An action that the failure detector asks its caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(
    clippy::large_enum_variant,
    reason = "effects are carried out at once, not stored"
)]
pub enum LivenessEffect {
    /// Answer a heartbeat.
    Answer {
        /// The heartbeat to answer.
        beat: HeartbeatId,
        /// Commit index that must be applied at the sender before the lease counts (R10).
        commit: RaftIndex,
        /// The length of the granted write lease, counted from the heartbeat's sending, in ms; 0
        /// renews nothing.
        lease_ms: u64,
        /// The leader's term.
        term: RaftTerm,
        /// Whether the sender's process is the registered one.
        registered: bool,
    },
    /// Refuse a heartbeat: this node does not lead, or too many wait.
    Refuse {
        /// The heartbeat to refuse.
        beat: HeartbeatId,
        /// This node leads; the sender should try again later.
        busy: bool,
    },
    /// Run a quorum round (a ReadIndex that starts now) and report its outcome.
    StartRound {
        /// The id of the quorum round to run.
        round: LeadershipCheckId,
    },
    /// Heartbeats gather for the next quorum round. Send [`LivenessInput::RoundDue`] at this time.
    HoldRound {
        /// When the round is to start.
        until: MonoMs,
    },
    /// Propose, as leader, to mark a member dead or alive, and report the outcome.
    Propose {
        /// The member that the proposal is about.
        node: NodeId,
        /// The Raft command that marks the member dead or alive.
        command: Command,
    },
}

/// Why a move's target may not replace a dead owner by forced promotion now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForcedPromotionRefusal {
    /// This node does not lead.
    NotLeading,
    /// The owner is not marked dead, or has come back and died again since.
    NotDead,
    /// This leader has not waited long enough by its own clock.
    Wait {
        /// How long the leader has to wait yet, in ms.
        left_ms: u64,
    },
}

impl fmt::Display for ForcedPromotionRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeading => f.write_str("this node does not lead"),
            Self::NotDead => f.write_str("the owner is not dead, or it was another death"),
            Self::Wait { left_ms } => write!(
                f,
                "this leader has to hear nothing of the owner for {left_ms} ms more"
            ),
        }
    }
}
