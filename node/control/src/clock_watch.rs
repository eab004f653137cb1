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
fn load_saved_state(core: &ControlCore, boot_id: &str) -> Option<(SavedClockState, bool)> {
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
    let saved = load_saved_state(core, boot_id);
    let mut has_logged = false;

    // An operator may confirm the clock meanwhile.
    while clock.trusted_boot_time() == BootTime::UNKNOWN {
        let state = core.state();
        let current_boot_time = boot_time();
        // Without other members, only the previous run's state can be checked.
        if state.members.len() == 1 {
            let trusted = saved.map(|(saved, is_same_boot)| {
                trusted_boot_time_at_start(saved, is_same_boot, current_boot_time)
            });
            return clock.set_trusted_boot_time(trusted.unwrap_or(current_boot_time));
        }

        match ask_others(core, current_boot_time).await {
            ClockVerdict::Trusted => return clock.set_trusted_boot_time(current_boot_time),
            ClockVerdict::Doubted => return,
            ClockVerdict::Unconfirmed if has_logged => {}
            ClockVerdict::Unconfirmed => {
                has_logged = true;
                tracing::info!(
                    "retention by age waits until most members are restored, or for narad cluster confirm-clock {}",
                    core.id()
                );
            }
        }

        glommio::timer::sleep(Duration::from_millis(core.ctx.config.timings.heartbeat_ms)).await;
    }
}

/// Checks the wall clock at every heartbeat, and saves the verdict for the next start.
async fn watch(core: &ControlCore) {
    let clock = &core.ctx.clock;
    let dir = &core.ctx.config.data_dir;
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    first_verdict(core, &boot_id).await;

    let mut last_saved = None::<SavedClockState>;
    let mut warned_at = None::<Instant>;
    loop {
        // A leap of the wall clock shifts the boot time that is derived from it. The leap is
        // believed only if the other members confirm it.
        let current_boot_time = boot_time();
        let is_doubted = !clock.trusted_boot_time().is_close_to(current_boot_time)
            && ask_others(core, current_boot_time).await != ClockVerdict::Trusted;
        if !is_doubted {
            clock.set_trusted_boot_time(current_boot_time);
            if warned_at.take().is_some() {
                tracing::info!("the clock is believed again; retention goes on");
            }
        } else if warned_at.is_none_or(|time| time.elapsed() >= WARN_EVERY) {
            warned_at = Some(Instant::now());
            tracing::warn!(
                "the clock has leapt by more than a minute, or most members do not confirm it; \
                 retention by age and the release of delayed records are paused. Correct the \
                 clock, or if it is right, run narad cluster confirm-clock {}",
                core.id()
            );
        }

        core.ctx.metrics.clock_doubted.set(is_doubted.into());
        let clock_state = SavedClockState {
            trusted: clock.trusted_boot_time(),
            doubted: is_doubted,
        };
        let has_changed = last_saved.is_none_or(|previous| {
            previous.doubted != is_doubted || !previous.trusted.is_close_to(clock_state.trusted)
        });
        if has_changed {
            let dir = dir.clone();
            let saved = Saved {
                boot_id: boot_id.clone(),
                clock: clock_state,
            };
            let write = move || narad_base::data_dir::replace_json_file(&dir, FILE, |_| Ok(saved));
            // A failed write, as on a full disk, is retried in the next iteration.
            last_saved = narad_wire::runtime::wakers::blocking(write)
                .await
                .ok()
                .map(|()| clock_state);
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
            .skew_warned_at
            .get()
            .is_none_or(|at| at.elapsed() >= WARN_EVERY)
    {
        core.skew_warned_at.set(Some(Instant::now()));
        tracing::warn!(
            skew_ms,
            "this node's clock differs from the leader's; delayed records may be early or late by \
             as much. Synchronize the clocks"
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
        let (id, time) = fetch_id_and_clock(&core.control_pool, &member.addr)
            .await
            .ok()?;
        (id == member.id).then_some(BootTime::from_clocks(time, mono_ms()))
    });
    let told: Vec<BootTime> = cold::join_all(asked).await.into_iter().flatten().collect();
    let awaited = state
        .members
        .values()
        .filter(|member| !member.has_address());
    check_clock_against_members(own, &told, state.members.len(), awaited.count())
}
