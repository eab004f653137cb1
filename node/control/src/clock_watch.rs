//! Detects wall clock jumps, so that retention deletes nothing early; [`narad_core::retention`] has
//! the rules.
//!
//! Invariants: after a start or a clock jump, a member trusts its clock only when most members
//! agree with it; distrust survives a restart; while the clock is trusted, no peer is queried and
//! nothing is written.

use crate::ControlCore;
use crate::peers::fetch_id_and_clock;
use narad_base::clock::{boot_time, mono_ms, wall_ms};
use narad_core::fanout::{CLOCK_SKEW_WARN_MS, clock_skew_ms};
use narad_core::features::Feature;
use narad_core::ids::WallMs;
use narad_core::retention::{
    BootTime, ClockVerdict, SavedClockState, check_clock_against_members,
    trusted_boot_time_at_start,
};
use narad_wire::runtime::cold;
use serde::{Deserialize, Serialize};
use std::rc::Rc;
use std::time::{Duration, Instant};

const FILE: &str = "clock.json";
/// Interval between warnings about an untrusted or skewed clock.
const WARN_EVERY: Duration = Duration::from_secs(600);

#[derive(Serialize, Deserialize)]
struct Saved {
    boot_id: String,
    clock: SavedClockState,
}

/// Spawns the task that monitors the wall clock until the process exits.
pub(super) fn spawn_clock_jump_monitor(core: Rc<ControlCore>) {
    cold::spawn(async move {
        if core.confirmed.subscribe().wait_for(|is| *is).await.is_ok() {
            watch(&core).await;
        }
    })
    .detach();
}

/// Reads the clock state saved by the previous run, and whether it is from the same boot. In a
/// restored backup, the state may come from another machine.
fn noted_before(core: &ControlCore, boot_id: &str) -> Option<(SavedClockState, bool)> {
    let path = core.ctx.config.data_dir.join(FILE);
    let saved: Saved = serde_json::from_slice(&std::fs::read(&path).ok()?).ok()?;
    let same_boot = saved.boot_id == boot_id;
    if core.ctx.restored && !saved.clock.is_valid_after_restore(same_boot) {
        // Delete the file, since a later start would not know that the directory was restored.
        let _ = std::fs::remove_file(path);
        return None;
    }
    Some((saved.clock, same_boot))
}

/// Waits until the wall clock can be checked. After a restore from backup, that needs the times of
/// most members.
async fn first_verdict(core: &ControlCore, boot_id: &str) {
    let clock = &core.ctx.clock;
    let noted = noted_before(core, boot_id);
    let mut told = false;

    // An operator may confirm the clock meanwhile.
    while clock.trusted_boot_time() == BootTime::UNKNOWN {
        let state = core.state();
        let now = boot_time();
        if state.members.len() == 1 || !state.all_members_support(Feature::StoredTimes) {
            let trusted =
                noted.map(|(noted, same_boot)| trusted_boot_time_at_start(noted, same_boot, now));
            return clock.set_trusted_boot_time(trusted.unwrap_or(now));
        }

        match ask_others(core, now).await {
            ClockVerdict::Trusted => return clock.set_trusted_boot_time(now),
            ClockVerdict::Doubted => return,
            ClockVerdict::Unconfirmed if std::mem::replace(&mut told, true) => {}
            ClockVerdict::Unconfirmed => tracing::info!(
                "retention by age waits until most members are restored, or for narad cluster confirm-clock {}",
                core.id()
            ),
        }

        glommio::timer::sleep(Duration::from_millis(core.ctx.config.timings.heartbeat_ms)).await;
    }
}

async fn watch(core: &ControlCore) {
    let clock = &core.ctx.clock;
    let dir = &core.ctx.config.data_dir;
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    first_verdict(core, &boot_id).await;

    let mut noted = None::<SavedClockState>;
    let mut warned = None::<Instant>;
    loop {
        let now = boot_time();
        let doubted = !clock.trusted_boot_time().is_close_to(now)
            && ask_others(core, now).await != ClockVerdict::Trusted;
        if !doubted {
            clock.set_trusted_boot_time(now);
            if warned.take().is_some() {
                tracing::info!("the clock is believed again; retention goes on");
            }
        } else if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            warned = Some(Instant::now());
            tracing::warn!(
                "the clock has leapt by more than a minute, or most members do not confirm it: nothing is deleted for its \
                 age, and no delayed record is released. Set it right, or if it is right, run narad cluster confirm-clock {}",
                core.id()
            );
        }

        core.ctx.metrics.clock_doubted.set(doubted.into());
        let is = SavedClockState {
            trusted: clock.trusted_boot_time(),
            doubted,
        };
        if noted.is_none_or(|was| was.doubted != doubted || !was.trusted.is_close_to(is.trusted)) {
            let dir = dir.clone();
            let saved = Saved {
                boot_id: boot_id.clone(),
                clock: is,
            };
            let write = move || narad_base::data_dir::replace_json_file(&dir, FILE, |_| Ok(saved));
            // A failed write, as on a full disk, is retried in the next iteration.
            noted = narad_wire::runtime::wakers::blocking(write)
                .await
                .ok()
                .map(|()| is);
        }

        glommio::timer::sleep(Duration::from_millis(core.ctx.config.timings.heartbeat_ms)).await;
    }
}

/// Measures clock skew against the leader's time in the response to a heartbeat sent at `sent`, and
/// warns about it.
pub(super) fn check_skew_against_leader(core: &ControlCore, sent: WallMs, leader: WallMs) {
    if leader == WallMs(0) {
        return;
    }
    let skew_ms = clock_skew_ms(sent, leader, wall_ms());
    core.ctx
        .metrics
        .children
        .clock_skew_seconds
        .set(skew_ms as f64 / 1e3);
    if skew_ms.unsigned_abs() > CLOCK_SKEW_WARN_MS
        && core
            .skew_warned
            .get()
            .is_none_or(|at| at.elapsed() >= WARN_EVERY)
    {
        core.skew_warned.set(Some(Instant::now()));
        tracing::warn!(
            skew_ms,
            "this clock differs from the leader's: delayed records can be early or late by as much. Synchronize the clocks"
        );
    }
}

async fn ask_others(core: &ControlCore, own: BootTime) -> ClockVerdict {
    let state = core.state();
    let others = state
        .members
        .values()
        .filter(|member| member.id != *core.id());
    let asked = others.map(async |member| {
        let (id, time) = fetch_id_and_clock(&core.peers, &member.addr).await.ok()?;
        (id == member.id).then_some(BootTime::from_clocks(time?, mono_ms()))
    });
    let told: Vec<BootTime> = cold::join_all(asked).await.into_iter().flatten().collect();
    let awaited = state
        .members
        .values()
        .filter(|member| !member.has_address());
    check_clock_against_members(own, &told, state.members.len(), awaited.count())
}
