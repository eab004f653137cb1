//! The task of one move, which feeds the worker's state machine and runs one operation at a time.
//!
//! Invariants: the state machine sees metadata changes while an operation runs, so a move that is
//! over stops immediately; an owner's death is timed here, on the monotonic clock, from when this
//! node saw it.

use crate::PartitionMover;
use crate::history::{MoveIoStats, build_move_view};
use crate::limits::{DEAD_OWNER_CHECK_INTERVAL_MS, REPEATED_ERROR_LOG_INTERVAL_MS};
use crate::shell::InboundMoveDriver;
use crate::stuck::StuckWatch;
use futures::FutureExt;
use futures::future::{Either, LocalBoxFuture, select};
use narad_base::clock::mono_ms;
use narad_base::failpoint::steps;
use narad_base::messages::MoveStepRequest;
use narad_base::task;
use narad_core::ids::{CopyId, MoveId};
use narad_core::meta::MetaState;
use narad_core::moves::bottleneck::{Bottleneck, CopyTimes, RecentBottleneck};
use narad_core::moves::precedence::Standing;
use narad_core::moves::recent_rate::RecentRate;
use narad_core::moves::target::{
    InboundMoveEffect, InboundMoveInput, InboundMoveMachine, MoveLoggingEvent, MovePhase,
};
use narad_core::moves::{DeadOwnerTimer, MoveOutcome};
use narad_wire::build_view;
use narad_wire::view::MoveView;
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

fn applied(machine: &InboundMoveMachine, state: &MetaState) -> InboundMoveInput {
    InboundMoveInput::AssignmentApplied {
        index: state.applied,
        assignment: state.assignment(machine.partition_key()).cloned(),
    }
}

/// Runs a move to its end. Dropping the future stops the move; it resumes at the node's next start.
pub(super) async fn run_inbound_move(mover: Rc<PartitionMover>, mut machine: InboundMoveMachine) {
    let began = Instant::now();
    let key = machine.partition_key();
    let move_id = machine.move_id();
    tracing::info!(%key, %move_id, from = %machine.source_node(), mover = mover.index, "move into this node");

    let owner = machine.source_node().clone();
    let shell = InboundMoveDriver::new(
        mover.clone(),
        key,
        move_id,
        machine.source_epoch(),
        owner.clone(),
    );
    let mut meta = mover
        .watchers
        .watch_partition(key, mover.ctx.applied_metadata());
    let mut dead_owner_timer = DeadOwnerTimer::new(mover.ctx.config.timings.force_promote_after_ms);
    let mut event_log = EventLog::default();
    let mut earlier_views = EarlierViews::new(&mover, move_id);
    let mut operation: Option<LocalBoxFuture<'_, InboundMoveInput>> = None;
    let mut inputs = VecDeque::from([InboundMoveInput::Start]);
    let mut standing = Standing::default();

    let outcome = loop {
        // Feed the machine all that has happened. An effect that needs I/O becomes the one running
        // operation.
        let mut final_outcome = None;
        while let Some(input) = inputs.pop_front() {
            for effect in machine.step(input) {
                match effect {
                    InboundMoveEffect::Log(event) => event_log.log(&machine, event),
                    InboundMoveEffect::Interrupt => shell.interrupt.cancel(),
                    InboundMoveEffect::Done { outcome } => final_outcome = Some(outcome),
                    io_effect => {
                        shell.interrupt.reset();
                        shell.on_source_report(machine.source_report());

                        let shell = &shell;
                        let is_following = machine.is_following();
                        let step = steps::run_with_move_failpoint(
                            key,
                            (&owner, move_id),
                            io_effect,
                            move |effect| shell.perform_effect(effect, is_following),
                        );
                        operation = Some(step.boxed_local());
                    }
                }
            }
        }

        let view = current_view(&mover, &machine, &shell, began, &mut earlier_views);
        mover.inbound.update_progress(key, view);
        if let Some(outcome) = final_outcome {
            break outcome;
        }

        // The moves of a node learn of each other's standing here, at the latest with the tick.
        let new_standing = update_standing(&mover, &machine, &earlier_views.stuck);
        if std::mem::replace(&mut standing, new_standing) != new_standing {
            inputs.push_back(InboundMoveInput::StandingChanged(standing));
            continue;
        }

        // Wait for the operation's result, a change of the metadata, or the timer that checks the
        // owner.
        match next(&mut operation, &mut meta).await {
            Wakeup::Answer(input) => {
                operation = None;
                inputs.extend(shell.take_events());
                inputs.push_back(*input);
            }
            Wakeup::Meta => {
                let state = meta.borrow_and_update().clone();
                inputs.push_back(applied(&machine, &state));
                inputs.extend(dead_owner_timer.observe_metadata(key, &state, mono_ms()));
            }
            Wakeup::Tick => {
                let state = meta.borrow().clone();
                inputs.extend(dead_owner_timer.observe_metadata(key, &state, mono_ms()));
            }
            Wakeup::Stopping => inputs.push_back(InboundMoveInput::Shutdown),
        }
    };

    drop(operation);
    let view = current_view(&mover, &machine, &shell, began, &mut earlier_views);
    finish(&mover, &machine, &shell, view, outcome).await;

    if outcome == MoveOutcome::Flipped {
        let epoch = machine.source_epoch().next();
        let recording = record_takeover(mover.clone(), CopyId { key, epoch }, move_id);
        task::spawn("waiting for a new owner", recording);
    }
}

/// A stuck move asks for no precedence, since the others would be stuck behind it.
fn update_standing(
    mover: &PartitionMover,
    machine: &InboundMoveMachine,
    stuck: &StuckWatch<'_>,
) -> Standing {
    let asks = machine.asks_for_precedence() && !stuck.is_stuck();
    let is_saturated = mover.throttle.is_disk_saturated();
    let move_id = machine.move_id();
    mover.inbound.standing_of(move_id, asks, is_saturated)
}

/// Records when the new owner is ready. The move has ended by then, so that it holds up no other.
async fn record_takeover(mover: Rc<PartitionMover>, copy: CopyId, move_id: MoveId) {
    let shard = mover.ctx.shard_for_partition(copy.key);
    let asking = shard.send_and_await_reply(|answer| MoveStepRequest::AwaitReady { copy, answer });
    let Ok(Some(cost)) = asking.await else {
        return;
    };

    let ready_us = cost.ready_after.as_micros();
    tracing::info!(key = %copy.key, %move_id, ready_us, reread_bytes = cost.reread_bytes, "new owner ready");

    let mut moves = mover.inbound.lock();
    moves
        .history
        .add_takeover(move_id, cost, &mover.ctx.metrics);
}

enum Wakeup {
    Answer(Box<InboundMoveInput>),
    Meta,
    Tick,
    Stopping,
}

async fn next(
    operation: &mut Option<LocalBoxFuture<'_, InboundMoveInput>>,
    meta: &mut tokio::sync::watch::Receiver<std::sync::Arc<MetaState>>,
) -> Wakeup {
    let answer = async {
        match operation {
            Some(operation) => operation.await,
            None => std::future::pending().await,
        }
    };
    let tick = pin!(glommio::timer::sleep(Duration::from_millis(
        DEAD_OWNER_CHECK_INTERVAL_MS
    )));
    let changed = pin!(meta.changed());
    match select(pin!(answer), select(changed, tick)).await {
        Either::Left((input, _)) => Wakeup::Answer(Box::new(input)),
        Either::Right((Either::Left((Ok(()), _)), _)) => Wakeup::Meta,
        Either::Right((Either::Left((Err(_), _)), _)) => Wakeup::Stopping,
        Either::Right((Either::Right(_), _)) => Wakeup::Tick,
    }
}

/// What a move's view keeps from its earlier ones.
struct EarlierViews<'a> {
    stuck: StuckWatch<'a>,
    rate: RecentRate,
    recent: RecentBottleneck,
    /// The metadata forgets these when the topic is deleted or the move ends.
    topic: String,
    manual: bool,
    /// The bytes done and left when the copy was furthest.
    furthest: (u64, u64),
}

impl<'a> EarlierViews<'a> {
    fn new(mover: &'a PartitionMover, move_id: MoveId) -> Self {
        Self {
            stuck: StuckWatch::new(mover, move_id),
            rate: RecentRate::default(),
            recent: RecentBottleneck::default(),
            topic: String::new(),
            manual: false,
            furthest: (0, 0),
        }
    }
}

/// Builds the view that operators see of a running move.
fn current_view(
    mover: &PartitionMover,
    machine: &InboundMoveMachine,
    shell: &InboundMoveDriver,
    began: Instant,
    earlier: &mut EarlierViews<'_>,
) -> MoveView {
    let measurements = shell.measurements();
    let times = measurements.times();
    let stats = MoveIoStats {
        ctx: &mover.ctx,
        began,
        live_bytes: measurements.live_bytes(),
        copied: measurements.copied_so_far(),
        freeze: measurements.freeze(),
    };

    let (damaged_records, damage) = shell.lost_records_summary();
    let progress = machine.progress();
    let mut base_view = build_view!(MoveView {
        damaged_records,
        damage,
        ..build_move_view(&progress, &stats)
    });

    // The metadata forgets a deleted topic's name and an ended move's origin, so earlier views
    // supply them.
    match base_view.topic.is_empty() {
        true => base_view.topic.clone_from(&earlier.topic),
        false => earlier.topic.clone_from(&base_view.topic),
    }
    earlier.manual |= base_view.manual;
    base_view.manual = earlier.manual;

    if progress.phase == MovePhase::CatchUp || machine.waits_for().is_some() {
        // The partition grows during a long pass.
        let session = shell.session();
        let bytes_left = session.partition_bytes.saturating_sub(base_view.bytes_done);
        base_view.bytes_left = base_view.bytes_left.max(bytes_left);
        base_view.write_bytes_per_s = session.write_bytes_per_s;

        let recent_rate = earlier.rate.observe(stats.copied.bytes, stats.copied.us);
        base_view.bytes_per_s = recent_rate.unwrap_or(base_view.bytes_per_s);

        // The state machine forgets an error only at the end of a pass, which may take hours.
        if stats.live_bytes > 0 {
            base_view.last_error.clear();
        }
    }

    // A move that ends early drops the result of its last pass, and forgets a copy that it rolls
    // back. Those bytes were copied all the same.
    if base_view.bytes_done >= earlier.furthest.0 {
        earlier.furthest = (base_view.bytes_done, base_view.bytes_left);
    } else if progress.phase == MovePhase::Ended && stats.freeze.whole_us == 0 {
        (base_view.bytes_done, base_view.bytes_left) = earlier.furthest;
    }

    let mut view = base_view;
    // In the other phases the move waits for something else, such as a source that does not answer.
    let is_copying = matches!(progress.phase, MovePhase::CatchUp | MovePhase::Finalizing);
    let bottleneck = earlier.recent.observe(times).filter(|_| is_copying);
    name_bottleneck(&mut view, bottleneck);
    view.copy_times = (times != CopyTimes::default()).then(|| times.into());

    if let Some(holder) = machine.waits_for() {
        view.waits_for = mover.inbound.label_of(holder).unwrap_or_default();
        view.bytes_per_s = 0;
        view.bottleneck = None;
    }

    earlier.stuck.observe(machine, shell, &progress, &mut view);
    view
}

/// An empty copy has no bottleneck. Its time is that of a few calls, which a busy machine would
/// blame on the link.
fn name_bottleneck(view: &mut MoveView, slowest: Option<Bottleneck>) {
    let has_bytes = view.bytes_done > 0 || view.bytes_left > 0;
    view.bottleneck = slowest.filter(|_| has_bytes);
}

/// Logs the end of a move, and records it in the history.
async fn finish(
    mover: &PartitionMover,
    machine: &InboundMoveMachine,
    shell: &InboundMoveDriver,
    mut view: MoveView,
    outcome: MoveOutcome,
) {
    let times = CopyTimes::from(view.copy_times.unwrap_or_default());
    name_bottleneck(&mut view, times.bottleneck());

    // The machine ends a forced promotion like any other change of owner.
    let is_promotion = shell.is_promotion();
    let outcome_name = match outcome {
        MoveOutcome::Flipped | MoveOutcome::FlippedAndEnded if is_promotion => "Promoted".into(),
        _ => format!("{outcome:?}"),
    };

    let freeze = shell.measurements().freeze();
    let split = freeze.split;
    tracing::info!(
        key = %machine.partition_key(), move_id = %machine.move_id(), outcome = %outcome_name,
        bytes = view.bytes_done, passes = view.passes, converged = view.converged,
        bytes_per_s = view.bytes_per_s, write_bytes_per_s = view.write_bytes_per_s,
        elapsed_ms = view.elapsed_ms, freeze_us = freeze.whole_us, drained_bytes = freeze.bytes,
        settle_us = split.settle_us, drain_us = split.drain_us, persist_us = split.persist_us,
        flip_us = split.flip_us, takeover_us = split.takeover_us,
        bottleneck = view.bottleneck.map(Bottleneck::name), throttle_us = times.throttle_us,
        source_disk_us = times.source_disk_us, link_us = times.link_us, target_disk_us = times.target_disk_us,
        processor_us = times.processor_us,
        "move ended"
    );

    let metrics = &mover.ctx.metrics;
    mover
        .inbound
        .lock()
        .history
        .add(view, outcome, &freeze, is_promotion, metrics);
    if outcome == MoveOutcome::NoRoom {
        mover
            .inbound
            .lock()
            .out_of_space
            .insert(machine.partition_key());
    }

    match outcome {
        // It resumes at the next start, and needs its report then.
        MoveOutcome::Stopped => {}
        // The staging stays for now. If its source is forgotten, a salvage needs the report.
        MoveOutcome::Superseded | MoveOutcome::Cancelled | MoveOutcome::NoRoom => {
            shell.close_staging().await;
            mover
                .request_comparison(machine.partition_key(), machine.move_id())
                .await;
        }
        MoveOutcome::Flipped | MoveOutcome::FlippedAndEnded | MoveOutcome::TopicGone => {
            let key = machine.partition_key();
            crate::report_file::delete_move_report_unsynced(&mover.root, key, machine.move_id())
                .await;
        }
    }
}

/// Logs a move's events, and suppresses repeats of the same error.
#[derive(Default)]
struct EventLog {
    last: Option<(String, Instant)>,
}

impl EventLog {
    fn log(&mut self, machine: &InboundMoveMachine, event: MoveLoggingEvent) {
        let MoveLoggingEvent::Retrying { why } = event else {
            return log(machine, &event);
        };
        let pause = Duration::from_millis(REPEATED_ERROR_LOG_INTERVAL_MS);
        let repeated = self
            .last
            .as_ref()
            .is_some_and(|(last, at)| *last == why && at.elapsed() < pause);
        if repeated {
            return;
        }
        tracing::warn!(
            key = %machine.partition_key(), move_id = %machine.move_id(), why,
            "move held up: a step failed; retrying"
        );
        self.last = Some((why, Instant::now()));
    }
}

fn log(machine: &InboundMoveMachine, event: &MoveLoggingEvent) {
    let key = machine.partition_key();
    let move_id = machine.move_id();
    match event {
        MoveLoggingEvent::Pass {
            pass,
            bytes,
            elapsed_us,
            tail,
        } => {
            let bytes_per_s = machine.progress().bytes_per_s;
            tracing::info!(%key, %move_id, pass, bytes, elapsed_us, bytes_per_s, tail, "pass copied");
        }
        MoveLoggingEvent::Converged { tail, lag_bound } => {
            tracing::info!(%key, %move_id, tail, lag_bound, "converged: handing over");
        }
        MoveLoggingEvent::AskedForPrecedence { tail } => {
            tracing::info!(%key, %move_id, tail, "the copy falls behind: it takes precedence over other moves into this node");
        }
        MoveLoggingEvent::Stalled { tail, why } => {
            tracing::info!(%key, %move_id, tail, ?why, "the tail does not shrink: asking the source to steer records away");
        }
        MoveLoggingEvent::NotConverged { tail, why } => {
            tracing::warn!(
                %key, %move_id, tail, ?why,
                "not converged: the copy failed to catch up with the writes, so the rest is copied \
                 while the partition is frozen"
            );
        }
        MoveLoggingEvent::Retrying { .. } => {
            unreachable!("logged by its caller, which remembers it")
        }
        MoveLoggingEvent::Promoting {
            deaths,
            staged_end,
            told_hwm,
        } => {
            tracing::warn!(
                %key, %move_id, %deaths, %staged_end, %told_hwm,
                "the owner is still dead; promoting the staged copy, which may lack the newest \
                 records"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_copy_names_no_bottleneck_however_long_it_took() {
        let times = CopyTimes {
            link_us: 60_000_000,
            ..CopyTimes::default()
        };
        let named = |bytes_done, bytes_left| {
            let mut view = build_view!(MoveView {
                bytes_done,
                bytes_left,
            });
            name_bottleneck(&mut view, times.bottleneck());
            view.bottleneck
        };

        assert_eq!(named(0, 0), None);
        assert_eq!(named(1, 0), Some(Bottleneck::Link));
        // A copy that waits for its first byte is held back by something.
        assert_eq!(named(0, 1), Some(Bottleneck::Link));
    }
}
