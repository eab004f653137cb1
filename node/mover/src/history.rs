//! Operator views of inbound moves: running moves, recently finished moves, and freeze timings.
//!
//! Invariants: the history is bounded; every figure is measured.

use crate::limits::FINISHED_MOVES_KEPT;
use narad_base::clock::wall_ms;
use narad_base::context::NodeContext;
use narad_base::messages::TakeoverCost;
use narad_base::metrics::{FreezeLabel, Metrics, MoveFreezePhase, MoveLabel, MoveOutcome as Ended};
use narad_core::ids::MoveId;
use narad_core::moves::MoveOutcome;
use narad_core::moves::target::{MovePhase, MoveProgress};
use narad_wire::build_view;
use narad_wire::view::{FreezeSplitView, MoveView};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Timings of a moving partition's write freeze, measured at the target node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MoveFreezeTimings {
    /// When the freeze was requested. The source freezes slightly later, so durations from here are
    /// upper bounds.
    pub(super) requested_at: Option<Instant>,
    /// When the ownership change was proposed, and when its outcome arrived.
    pub(super) flip: Option<(Instant, Instant)>,
    pub(super) split: FreezeSplitView,
    /// Bytes copied while appends to the partition were frozen.
    pub(super) bytes: u64,
    /// Time from the request to freeze the source until the new owner served the partition.
    pub(super) whole_us: u64,
}

impl MoveFreezeTimings {
    /// Records that the shard began serving at `since`. That can precede the mover learning of the
    /// ownership change, because applied metadata is published to all executors at once.
    pub(super) fn record_serving_start(&mut self, since: Instant) {
        if let Some((began, known)) = self.flip {
            self.split.flip_us = us(known.min(since).saturating_duration_since(began));
            self.split.takeover_us = us(since.saturating_duration_since(known));
        }
        if let Some(requested_at) = self.requested_at {
            self.whole_us = us(since.saturating_duration_since(requested_at));
        }
    }
}

pub(super) fn micros_since(from: Instant) -> u64 {
    us(from.elapsed())
}

fn us(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn phase_name(phase: MovePhase) -> &'static str {
    match phase {
        MovePhase::Waiting => "waiting",
        MovePhase::Opening => "open",
        MovePhase::CatchUp => "catch_up",
        MovePhase::Freezing => "freeze",
        MovePhase::Finalizing => "finalize",
        MovePhase::Flipping => "flip",
        MovePhase::Unknown => "flip_unknown",
        MovePhase::RollingBack => "roll_back",
        MovePhase::TakingOver => "serve",
        MovePhase::Ended => "done",
    }
}

/// I/O measurements of a partition move, which its pure state machine does not track.
pub(super) struct MoveIoStats<'a> {
    pub(super) ctx: &'a NodeContext,
    pub(super) began: Instant,
    /// Bytes received by the copy in progress.
    pub(super) live_bytes: u64,
    pub(super) copied: CopiedBytesAndTime,
    pub(super) freeze: MoveFreezeTimings,
}

/// The bytes that one partition move has copied and the time that took, over all passes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CopiedBytesAndTime {
    pub(super) bytes: u64,
    /// Time spent copying.
    pub(super) us: u64,
}

impl CopiedBytesAndTime {
    pub(super) fn plus(self, bytes: u64, us: u64) -> Self {
        Self {
            bytes: self.bytes.saturating_add(bytes),
            us: self.us.saturating_add(us),
        }
    }

    /// The move's mean copy rate; 0 when nothing was copied.
    fn bytes_per_s(self) -> u64 {
        let rate = u128::from(self.bytes) * 1_000_000 / u128::from(self.us.max(1));
        u64::try_from(rate).unwrap_or(u64::MAX)
    }
}

/// How long the source has been frozen so far; 0 outside a freeze.
fn frozen_for_us(phase: MovePhase, freeze: &MoveFreezeTimings) -> u64 {
    let frozen = match phase {
        MovePhase::Freezing
        | MovePhase::Finalizing
        | MovePhase::Flipping
        | MovePhase::Unknown
        | MovePhase::TakingOver => freeze.whole_us == 0,
        MovePhase::Waiting
        | MovePhase::Opening
        | MovePhase::CatchUp
        | MovePhase::RollingBack
        | MovePhase::Ended => false,
    };
    freeze
        .requested_at
        .filter(|_| frozen)
        .map_or(0, micros_since)
}

/// Builds the view that `narad cluster moves` shows.
pub(super) fn build_move_view(progress: &MoveProgress, stats: &MoveIoStats<'_>) -> MoveView {
    let state = stats.ctx.applied_metadata();
    let topic = state.topics.get(&progress.key.topic);
    let target = state
        .assignment(progress.key)
        .and_then(|assignment| assignment.target.as_ref())
        .filter(|target| target.move_id == progress.move_id);
    let elapsed_ms = micros_since(stats.began) / 1_000;

    build_view!(MoveView {
        topic: topic.map_or_else(String::new, |topic| topic.name.0.clone()),
        partition: progress.key.partition.0,
        source: progress.from.0.clone(),
        target: stats.ctx.id.0.clone(),
        move_id: progress.move_id.0,
        phase: phase_name(progress.phase).into(),
        bytes_done: progress.bytes_done + stats.live_bytes,
        bytes_left: progress.bytes_left.saturating_sub(stats.live_bytes),
        // Not the rate of the latest pass, whose bytes may have waited in the socket already.
        bytes_per_s: stats.copied.bytes_per_s(),
        write_bytes_per_s: progress.write_bytes_per_s,
        passes: progress.passes,
        converged: progress.converged.unwrap_or(false),
        elapsed_ms,
        freeze_us: stats.freeze.whole_us,
        split: stats.freeze.split,
        last_error: progress.last_error.clone().unwrap_or_default(),
        handoff_id: target
            .and_then(|target| target.handoff)
            .map_or(0, |id| id.0),
        outcome: String::new(),
        tails: progress.tails.clone(),
        manual: target.is_some_and(|target| target.manual),
        frozen_for_us: frozen_for_us(progress.phase, &stats.freeze),
    })
}

/// The most recently finished moves, at most [`FINISHED_MOVES_KEPT`].
#[derive(Default)]
pub(super) struct FinishedMoveHistory {
    finished: VecDeque<MoveView>,
}

impl FinishedMoveHistory {
    /// The recently finished moves, oldest first.
    pub(super) fn all(&self) -> Vec<MoveView> {
        self.finished.iter().cloned().collect()
    }

    /// Adds to a finished move, and to the metrics, what it took until its new owner was ready.
    pub(super) fn add_takeover(&mut self, move_id: MoveId, cost: TakeoverCost, metrics: &Metrics) {
        metrics
            .move_ready_seconds
            .observe(cost.ready_after.as_secs_f64());
        metrics.move_reread_bytes.inc_by(cost.reread_bytes);

        let mut latest_first = self.finished.iter_mut().rev();
        if let Some(view) = latest_first.find(|view| view.move_id == move_id.0) {
            // In the view, 0 means that the time is not known.
            view.ready_us = us(cost.ready_after).max(1);
            view.reread_bytes = cost.reread_bytes;
        }
    }

    /// Records a finished move in the history and in the metrics.
    pub(super) fn add(
        &mut self,
        mut view: MoveView,
        outcome: MoveOutcome,
        freeze: &MoveFreezeTimings,
        is_promotion: bool,
        metrics: &Metrics,
    ) {
        let (name, label) = match outcome {
            MoveOutcome::Flipped | MoveOutcome::FlippedAndEnded if is_promotion => {
                ("promoted", Ended::Promoted)
            }
            MoveOutcome::Flipped | MoveOutcome::FlippedAndEnded => ("flipped", Ended::Flipped),
            MoveOutcome::Superseded => ("superseded", Ended::Superseded),
            MoveOutcome::NoRoom => ("no_room", Ended::NoRoom),
            MoveOutcome::Cancelled | MoveOutcome::TopicGone => ("cancelled", Ended::Cancelled),
            // A stopped move is not finished: it resumes at the node's next start.
            MoveOutcome::Stopped => return,
        };

        view.outcome = name.into();
        view.phase = "done".into();
        view.ended_at_ms = wall_ms().0;

        metrics
            .moves_ended
            .get_or_create(&MoveLabel { outcome: label })
            .inc();
        if outcome == MoveOutcome::Flipped {
            metrics
                .move_seconds
                .observe(view.elapsed_ms as f64 / 1_000.0);
            if !is_promotion && freeze.requested_at.is_some() {
                observe_freeze(freeze, metrics);
            }
            if !is_promotion && view.passes > 0 && !view.converged {
                metrics.moves_not_converged.inc();
            }
        }

        if self.finished.len() == FINISHED_MOVES_KEPT {
            self.finished.pop_front();
        }
        self.finished.push_back(view);
    }
}

fn observe_freeze(freeze: &MoveFreezeTimings, m: &Metrics) {
    let split = &freeze.split;
    for (part, us) in [
        (MoveFreezePhase::Settle, split.settle_us),
        (MoveFreezePhase::Drain, split.drain_us),
        (MoveFreezePhase::Persist, split.persist_us),
        (MoveFreezePhase::Install, split.install_us),
        (MoveFreezePhase::Flip, split.flip_us),
        (MoveFreezePhase::Takeover, split.takeover_us),
        (MoveFreezePhase::Whole, freeze.whole_us),
    ] {
        m.freeze_seconds
            .get_or_create(&FreezeLabel { part })
            .observe(us as f64 / 1e6);
    }
    m.freeze_bytes.observe(freeze.bytes as f64);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pace_of_short_passes_is_that_of_all_of_them() {
        assert_eq!(CopiedBytesAndTime::default().bytes_per_s(), 0);
        // Three passes, each too short to be measured alone.
        let all = CopiedBytesAndTime::default()
            .plus(1_000, 500)
            .plus(0, 100)
            .plus(3_000, 1_400);
        assert_eq!(all.bytes_per_s(), 2_000_000);
        let most = CopiedBytesAndTime::default().plus(u64::MAX, 1).plus(1, 0);
        assert_eq!(most.bytes_per_s(), u64::MAX);
    }

    #[test]
    fn a_move_that_was_resumed_at_its_flip_does_not_count_as_not_converged() {
        for (passes, counted) in [(0, 0), (3, 1)] {
            let metrics = Metrics::new();
            let freeze = MoveFreezeTimings::default();
            let view = build_view!(MoveView { passes });
            FinishedMoveHistory::default().add(
                view,
                MoveOutcome::Flipped,
                &freeze,
                false,
                &metrics,
            );
            assert_eq!(metrics.moves_not_converged.get(), counted);
        }
    }

    #[test]
    fn a_freeze_so_far_is_shown_while_the_source_is_frozen_and_not_before_or_after() {
        let requested_at = Instant::now() - Duration::from_millis(20);
        let frozen = MoveFreezeTimings {
            requested_at: Some(requested_at),
            ..MoveFreezeTimings::default()
        };

        for phase in [
            MovePhase::Freezing,
            MovePhase::Finalizing,
            MovePhase::Flipping,
            MovePhase::Unknown,
            MovePhase::TakingOver,
        ] {
            assert!(frozen_for_us(phase, &frozen) >= 20_000, "{phase:?}");
            // The handoff is still being recorded, so no freeze has been requested.
            assert_eq!(
                frozen_for_us(phase, &MoveFreezeTimings::default()),
                0,
                "{phase:?}"
            );
        }

        for phase in [MovePhase::CatchUp, MovePhase::RollingBack, MovePhase::Ended] {
            assert_eq!(frozen_for_us(phase, &frozen), 0, "{phase:?}");
        }

        let served = MoveFreezeTimings {
            whole_us: 21_000,
            ..frozen
        };
        assert_eq!(frozen_for_us(MovePhase::TakingOver, &served), 0);
    }
}
