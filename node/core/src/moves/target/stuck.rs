//! Tells operators and the leader when a move is stuck, and why.
//!
//! A move retries for ever, so it never fails by itself. It counts as stuck when it has received
//! no new byte for some time.
//!
//! Invariants: a stuck move gives up its slot, and the leader may give it another target. So a copy
//! that is merely slow must not count.

use super::{InboundMoveMachine, InboundMoveStep, MovePhase, MoveProgress, MoveWorkerState};
use crate::defaults::{STREAMS_PER_MOVE, THROTTLED_PIECE_MIN_BYTES, THROTTLED_PIECE_MS};
use crate::ids::{MonoMs, MoveId};
use alloc::string::String;

/// A move whose handoffs keep failing still stages the new records of its partition. Beyond this
/// many handoffs, that is no progress.
const HANDOFFS_MAX: u32 = 3;

/// How long a healthy move may wait for its next bytes, when so many moves share this rate limit.
pub fn throttled_pause_ms(limit_bytes_per_s: u64, moves: usize) -> u64 {
    let smallest_piece_ms = THROTTLED_PIECE_MIN_BYTES * 1_000 / limit_bytes_per_s.max(1);
    let piece_ms = smallest_piece_ms.max(THROTTLED_PIECE_MS);
    piece_ms * (STREAMS_PER_MOVE * moves) as u64
}

/// What a stuck move waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StuckReason {
    /// The target has not deleted its old copy of the partition.
    OldCopy,
    /// The source is marked dead.
    SourceDead,
    /// The target is marked dead.
    TargetDead,
    /// The source cannot be reached, or its bytes do not get into the copy.
    Transfer,
    /// The target's disk hangs, fails or is full.
    TargetDisk,
    /// Raft takes or confirms no change.
    Leader,
    /// One handoff after another is cancelled.
    Handoff,
    /// The target has not applied the metadata that began the move. Only the leader sees that.
    TargetBehind,
}

/// What a target tells the leader of a stuck move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StuckMoveReport {
    /// The stuck move.
    pub move_id: MoveId,
    /// What it waits for.
    pub reason: StuckReason,
    /// The bytes that another target would have to copy again.
    pub staged_bytes: u64,
    /// The move's last error, if it has one.
    pub error: String,
}

impl StuckReason {
    /// Every reason.
    pub const ALL: [Self; 8] = [
        Self::OldCopy,
        Self::SourceDead,
        Self::TargetDead,
        Self::Transfer,
        Self::TargetDisk,
        Self::Leader,
        Self::Handoff,
        Self::TargetBehind,
    ];

    /// The value of the metric's label.
    pub const fn label(self) -> &'static str {
        match self {
            Self::OldCopy => "old_copy",
            Self::SourceDead => "source_dead",
            Self::TargetDead => "target_dead",
            Self::Transfer => "transfer",
            Self::TargetDisk => "target_disk",
            Self::Leader => "leader",
            Self::Handoff => "handoff",
            Self::TargetBehind => "target_behind",
        }
    }

    /// The reason in words.
    pub const fn explain(self) -> &'static str {
        match self {
            Self::OldCopy => "the target still holds an old copy",
            Self::SourceDead => "the source is dead",
            Self::TargetDead => "the target is dead",
            Self::Transfer => "no bytes arrive from the source",
            Self::TargetDisk => "the target's disk does not take the copy",
            Self::Leader => "no leader confirms the handoff",
            Self::Handoff => "its handoffs keep failing",
            Self::TargetBehind => "the target gets no metadata from the leader",
        }
    }
}

impl InboundMoveMachine {
    /// What the move waits for now, and so why it would be stuck.
    pub fn awaited(&self, is_source_alive: bool, is_disk_hung: bool) -> StuckReason {
        use InboundMoveStep as Step;

        let (MoveWorkerState::Busy(step) | MoveWorkerState::Pausing(step)) = self.state else {
            return StuckReason::Transfer;
        };
        match step {
            _ if is_disk_hung || self.room_failures > 0 => StuckReason::TargetDisk,
            _ if !is_source_alive => StuckReason::SourceDead,
            Step::CheckLocal => StuckReason::OldCopy,
            Step::OpenSource
            | Step::CheckPrefixes
            | Step::Pass
            | Step::Refresh
            | Step::Freeze
            | Step::CopyTail
            | Step::Close => StuckReason::Transfer,
            Step::OpenStaging
            | Step::SetAside
            | Step::Rescue
            | Step::Trim
            | Step::Reset
            | Step::Prepare
            | Step::Install
            | Step::Finish
            | Step::RollBack
            | Step::Serve => StuckReason::TargetDisk,
            Step::Begin
            | Step::AskHandoff
            | Step::Cancel
            | Step::Flip
            | Step::AskFlip
            | Step::GiveUp => StuckReason::Leader,
        }
    }
}

/// Times one move since its last progress.
#[derive(Clone, Debug)]
pub struct StuckTimer {
    progressed_at: MonoMs,
    most_bytes: u64,
    most_received_bytes: u64,
    has_begun_again: bool,
}

impl StuckTimer {
    /// The timer of a move that begins now.
    pub const fn new(now: MonoMs) -> Self {
        Self {
            progressed_at: now,
            most_bytes: 0,
            most_received_bytes: 0,
            has_begun_again: false,
        }
    }

    /// Notes that the move waits for another. Its own turn comes when that one ends or is stuck.
    pub const fn note_waiting(&mut self, now: MonoMs) {
        self.progressed_at = now;
    }

    /// Takes the move's state, and returns the reason if it is stuck. `staged_bytes` includes those
    /// of a running pass. `arriving_bytes` are those of a chunk that is not whole yet, which can
    /// take minutes on a slow link.
    pub fn observe(
        &mut self,
        progress: &MoveProgress,
        staged_bytes: u64,
        arriving_bytes: u64,
        awaited: StuckReason,
        stuck_after_ms: u64,
        now: MonoMs,
    ) -> Option<StuckReason> {
        // A copy may have to drop bytes and fetch others. One that keeps doing so goes in circles.
        if staged_bytes < self.most_bytes && !self.has_begun_again {
            self.has_begun_again = true;
            self.most_bytes = staged_bytes;
            self.most_received_bytes = staged_bytes;
        }

        let received_bytes = staged_bytes.saturating_add(arriving_bytes);
        let is_copying = matches!(progress.phase, MovePhase::CatchUp | MovePhase::Finalizing);
        let are_handoffs_failing = progress.handoffs > HANDOFFS_MAX;
        if is_copying && !are_handoffs_failing && received_bytes > self.most_received_bytes {
            self.most_received_bytes = received_bytes;
            self.most_bytes = staged_bytes;
            self.progressed_at = now;
        }

        if now < self.progressed_at.plus_ms(stuck_after_ms) {
            None
        } else if are_handoffs_failing && awaited != StuckReason::SourceDead {
            Some(StuckReason::Handoff)
        } else {
            Some(awaited)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{NodeId, PartitionIndex, PartitionKey, TopicId};

    /// The verdict after these staged bytes, which are seen a second apart.
    fn verdict(phase: MovePhase, handoffs: u32, staged_bytes: &[u64]) -> Option<StuckReason> {
        let key = PartitionKey {
            topic: TopicId(1),
            partition: PartitionIndex(0),
        };
        let progress = MoveProgress {
            phase,
            handoffs,
            ..MoveProgress::new(key, MoveId(1), NodeId("n1".into()))
        };

        let mut timer = StuckTimer::new(MonoMs(0));
        let mut verdict = None;
        for (second, bytes) in (0..).zip(staged_bytes) {
            let now = MonoMs(second * 1_000);
            verdict = timer.observe(&progress, *bytes, 0, StuckReason::Transfer, 3_000, now);
        }
        verdict
    }

    #[test]
    fn a_copy_is_stuck_while_it_gets_no_further() {
        let is_stuck = |bytes| verdict(MovePhase::CatchUp, 0, bytes).is_some();

        assert!(!is_stuck(&[1, 1, 2, 2, 3, 3, 3]));
        assert!(is_stuck(&[1, 2, 2, 2, 2]));
        assert!(!is_stuck(&[1, 2, 2, 2, 2, 3]));

        assert!(!is_stuck(&[9, 0, 1, 2, 3, 4]));
        assert!(is_stuck(&[9, 0, 9, 0, 9, 0, 9]));
    }

    #[test]
    fn the_pause_between_pieces_grows_with_the_moves_that_share_a_low_rate() {
        assert_eq!(throttled_pause_ms(4 << 10, 1), 32_000);
        assert_eq!(throttled_pause_ms(100 << 10, 32), 40_960);
        assert_eq!(throttled_pause_ms(u64::MAX, 4), 1_280);
    }

    #[test]
    fn new_records_do_not_hide_a_handoff_that_never_ends() {
        let growing = [1, 2, 3, 4, 5];
        assert!(verdict(MovePhase::Freezing, 1, &growing).is_some());

        let repeated = verdict(MovePhase::CatchUp, HANDOFFS_MAX + 1, &growing);
        assert_eq!(repeated, Some(StuckReason::Handoff));
    }
}
