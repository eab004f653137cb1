//! Applies the throttle for partition copies: a fixed rate from the metadata, no limit, or an
//! adaptive limit. On a saturated disk, the admission decides how much of it the copies get.
//!
//! Invariants: the limit applies separately to outbound and inbound bytes; on an idle node, a check
//! costs only a few atomic loads and uncontended locks.

use crate::ControlCore;
use futures::future::select;
use narad_core::ids::NodeId;
use narad_core::meta::MetaState;
use narad_core::overload::CopyDemand;
use narad_core::throttle::{
    AdaptiveCopyThrottle, CopyThrottleLimits, MovePattern, ProbeAnswer, THROTTLE_WINDOW_MS,
    ThrottleSetting, ThrottleWindowStats,
};
use narad_storage::RemovalPace;
use narad_wire::bulk::BulkServer;
use narad_wire::runtime::cold;
use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The rate in the metadata that means "no limit"; an absent rate means "adaptive".
pub const UNLIMITED_COPY_RATE: u64 = u64::MAX;

/// Interval between checks for new client traffic that running copies could slow down.
const LOOK: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct CopyThrottle {
    machine: RefCell<AdaptiveCopyThrottle>,
    /// Wakes the task that applies the limits.
    has_joined_probe: Notify,
}

impl ControlCore {
    /// Answers a peer's invitation to a probe of the copy rate.
    pub(super) fn join_copy_probe(&self) -> bool {
        let moves = MovePattern::of(&self.state(), self.id());
        let joins = self.copy_throttle.machine.borrow_mut().join_probe(moves);
        if joins {
            self.copy_throttle.has_joined_probe.notify_one();
        }
        joins
    }
}

/// Spawns the task that updates the copy throttle until the node stops.
pub(super) fn spawn_copy_throttle_updater(core: Rc<ControlCore>, bulk: Arc<BulkServer>) {
    cold::spawn(async move {
        let mut stop = core.ctx.stop.clone();
        let mut meta = core.ctx.meta.clone();
        let mut windows = Windows::new();
        let mut previous_setting = None;

        while !*stop.borrow_and_update() {
            let state = meta.borrow_and_update().clone();
            let setting = match state.throttle_bytes_per_s {
                None => ThrottleSetting::Adaptive,
                Some(UNLIMITED_COPY_RATE) => ThrottleSetting::Unlimited,
                Some(bytes_per_s) => ThrottleSetting::Fixed { bytes_per_s },
            };

            // Until the node is confirmed, the setting counts as new every time: a starting node
            // applies many entries at once, and would miss one that came and went.
            if previous_setting != Some(setting) {
                let since = &core.ctx.pace.setting_since;
                since.store(state.applied.0, Ordering::Relaxed);
                previous_setting = core.ctx.confirmed.borrow().then_some(setting);
            }
            drop(state);

            for peer in update(&core, &bulk, &mut windows, setting) {
                cold::spawn(invite(core.clone(), peer)).detach();
            }

            // A new setting applies at once, but does not end the measurement window: the metadata
            // changes constantly during moves, and a window of a few milliseconds is too noisy.
            let metadata_changed = pin!(meta.changed());
            let probe_joined = pin!(core.copy_throttle.has_joined_probe.notified());
            let timer = pin!(glommio::timer::sleep(windows.next_look()));
            select(select(metadata_changed, probe_joined), timer).await;
        }
    })
    .detach();
}

/// Ends the window if that is due, and applies the limits. Returns the peers to invite to a probe.
fn update(
    core: &ControlCore,
    bulk: &BulkServer,
    windows: &mut Windows,
    setting: ThrottleSetting,
) -> Vec<NodeId> {
    let state = core.state();
    let mut machine = core.copy_throttle.machine.borrow_mut();
    machine.set(setting);

    let mut invitations = machine.take_invitations();
    if invitations.is_some() {
        // This node has joined a probe, so the throttled part of its window must not count.
        windows.end(core, bulk);
        windows.copying = true;
    } else if windows.left().is_zero() || windows.should_end_early(core, bulk, &machine) {
        let window = windows.end(core, bulk);
        machine.end_window(&window, MovePattern::of(&state, core.id()));
        invitations = machine.take_invitations();

        if window.copied_bytes > 0 {
            let limits = machine.limits();
            let baseline_us = machine.baseline_p99_us();
            tracing::debug!(?window, ?limits, baseline_us, "copies and what others bear");
        }
    }

    let part_bytes = part_of_saturated_disk(core, &state, setting);
    let limits = match part_bytes {
        Some(part_bytes) => CopyThrottleLimits::on_saturated_disk(part_bytes, setting),
        None => machine.limits(),
    };
    apply(core, bulk, limits);

    windows.is_disk_saturated = part_bytes.is_some();
    let pace = &core.ctx.pace;
    pace.is_disk_saturated
        .store(windows.is_disk_saturated, Ordering::Relaxed);

    // Deletion spares clients even if copies do not.
    narad_storage::set_removal_pace(if state.is_leaving(core.id()) {
        RemovalPace::Leaving
    } else if machine.has_clients() {
        RemovalPace::BesideClients
    } else {
        RemovalPace::Normal
    });
    invitations.unwrap_or_default()
}

/// What copies may have in flight in each direction, if there are any and the disk is saturated.
fn part_of_saturated_disk(
    core: &ControlCore,
    state: &MetaState,
    setting: ThrottleSetting,
) -> Option<u64> {
    let ctx = &core.ctx;
    if !ctx.disk_gate.is_saturated() {
        return ctx.disk_gate.share_with_copies(None);
    }

    let is_in_a_hurry = setting == ThrottleSetting::Unlimited
        || ctx.pace.has_precedence.load(Ordering::Relaxed)
        || ctx.steered.is_any_active();
    let demand = CopyDemand::of(state, core.id(), is_in_a_hurry);
    let part_bytes = ctx.disk_gate.share_with_copies(demand)?;

    let counts = state.partition_counts(core.id());
    match counts.inbound > 0 && counts.outbound > 0 {
        true => Some(part_bytes / 2),
        false => Some(part_bytes),
    }
}

async fn invite(core: Rc<ControlCore>, peer: NodeId) {
    let Some(member) = core.state().members.get(&peer).cloned() else {
        return;
    };
    let addr = core.addr_of(peer.as_str(), &member.addr);

    let began = Instant::now();
    let joins = core.send_copy_probe(&peer, &addr).await;

    // A peer that joins late still held back during this node's last window.
    let is_in_time = began.elapsed() < Duration::from_millis(THROTTLE_WINDOW_MS);
    let answer = match &joins {
        Ok(true) if is_in_time => ProbeAnswer::Joined,
        Ok(_) | Err(_) => ProbeAnswer::Declined,
    };

    tracing::debug!(%peer, ?joins, ?answer, "invited to a probe of the copy rate");
    let mut machine = core.copy_throttle.machine.borrow_mut();
    machine.record_answer(peer, answer);
}

/// The consecutive measurement windows that feed the adaptive throttle.
struct Windows {
    began: Instant,
    calls_before: Vec<u64>,
    /// Bytes sent and received before the current window.
    before: (u64, u64),
    /// Bytes of moved partitions' old copies that were deleted before the current measurement
    /// window.
    removed_before: u64,
    /// Whether any bytes were copied in the previous window, or a probe has begun since.
    copying: bool,
    /// Whether copies have a part of the admission's window, which changes quickly.
    is_disk_saturated: bool,
}

/// Bytes that this node has sent and received.
fn copied(core: &ControlCore, bulk: &BulkServer) -> (u64, u64) {
    let received = core.ctx.pace.received_bytes.load(Ordering::Relaxed);
    (bulk.stats().sent_bytes, received)
}

impl Windows {
    fn new() -> Self {
        Self {
            began: Instant::now(),
            calls_before: Vec::new(),
            before: (0, 0),
            removed_before: 0,
            copying: false,
            is_disk_saturated: false,
        }
    }

    /// Time left in the copy throttle's current measurement window.
    fn left(&self) -> Duration {
        Duration::from_millis(THROTTLE_WINDOW_MS).saturating_sub(self.began.elapsed())
    }

    /// Time until the copy throttle next checks whether to end its measurement window.
    fn next_look(&self) -> Duration {
        let most = match self.copying || self.is_disk_saturated {
            true => LOOK,
            false => Duration::MAX,
        };
        self.left().min(most)
    }

    /// Bytes copied in the current window, in the busier direction. The limit applies to each
    /// direction separately, so one derived from the sum would restrict neither.
    fn copied_bytes(&self, now: (u64, u64)) -> u64 {
        (now.0 - self.before.0).max(now.1 - self.before.1)
    }

    /// Whether the window ends early, because client requests have begun to compete with the
    /// copies, or because it belongs to a probe.
    fn should_end_early(
        &self,
        core: &ControlCore,
        bulk: &BulkServer,
        machine: &AdaptiveCopyThrottle,
    ) -> bool {
        let copied_bytes = self.copied_bytes(copied(core, bulk));
        let elapsed_ms = self.began.elapsed().as_millis() as u64;
        if machine.should_end_probe_window(elapsed_ms, copied_bytes) {
            return true;
        }

        copied_bytes > 0 && {
            let calls = core.ctx.pace.foreground.calls_since(&self.calls_before);
            machine.should_end_window_early(calls, copied_bytes)
        }
    }

    /// Ends the current window and starts the next.
    fn end(&mut self, core: &ControlCore, bulk: &BulkServer) -> ThrottleWindowStats {
        let pace = &core.ctx.pace;
        let (samples, p99_us) = pace.foreground.count_and_p99_since(&mut self.calls_before);
        let copied_totals = copied(core, bulk);
        let removed_bytes = narad_storage::removed_bytes();
        let elapsed = self.began.elapsed().as_millis();
        let window = ThrottleWindowStats {
            elapsed_ms: u64::try_from(elapsed).unwrap_or(u64::MAX),
            samples,
            p99_us,
            copied_bytes: self.copied_bytes(copied_totals),
            longest_range_bytes: bulk
                .take_longest_range_bytes()
                .max(pace.longest_range_bytes.swap(0, Ordering::Relaxed)),
            removing: removed_bytes != self.removed_before,
            disk: bulk.take_disk_work().plus(pace.writes.take()),
        };

        self.began = Instant::now();
        self.before = copied_totals;
        self.removed_before = removed_bytes;
        self.copying = window.copied_bytes > 0;
        window
    }
}

fn apply(core: &ControlCore, bulk: &BulkServer, limits: CopyThrottleLimits) {
    let pace = &core.ctx.pace;
    pace.in_flight_bytes
        .store(limits.in_flight_max_bytes, Ordering::Relaxed);
    pace.yields_to_clients
        .store(limits.yields_to_clients, Ordering::Relaxed);
    bulk.set_read_limit(limits.in_flight_max_bytes, limits.yields_to_clients);
    bulk.set_read_ahead(limits.reads_ahead());

    pace.low_priority
        .store(limits.low_priority, Ordering::Relaxed);
    bulk.set_low_priority(limits.low_priority);

    let limit = limits.bytes_per_s.unwrap_or(0);
    if pace.limit_bytes_per_s.swap(limit, Ordering::Relaxed) != limit {
        bulk.set_rate_bytes_per_s(limit);
        let shown = i64::try_from(limit).unwrap_or(i64::MAX);
        core.ctx.metrics.copy_limit.set(shown);
    }
}
