//! A probe: about a second in which copies run unthrottled at both ends, to measure their peak.
//!
//! One such second would set the clients' p99 of a short drain. So the first probes after a rest
//! are *brief*: they have short windows, and once the latency has jumped, they end as soon as the
//! rate has stopped rising. Buffers and caches can swell one short window, so the best one counts
//! only as far as later ones repeat it. The next full probe replaces the result.
//!
//! A node that begins or joins a probe invites the peers of its moves. So the probe spreads to all
//! nodes that copy with each other, and each learns which of its own peers take part. The result
//! counts only for the moves with those peers.
//!
//! Invariants: a node with clients pays for every probe from its own budget, so no peer can keep
//! its limits lifted.

use super::latency::ClientLatency;
use super::limits::{DISK_REQUEST_MAX_BYTES, THROTTLE_WINDOW_MS, ThrottleWindowStats};
use super::pattern::{CopyLoad, MovePattern};
use crate::ids::NodeId;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// The first window of a probe begins before the peers have lifted their limits.
const PROBE_MIN_WINDOWS: u32 = 2;
/// The length of a probe that does clients little harm.
const PROBE_MS: u64 = 2 * THROTTLE_WINDOW_MS;
/// Enough for the disk queue to grow to its bound.
const PROBE_MAX_MS: u64 = 5 * THROTTLE_WINDOW_MS;
/// A window of a brief probe may end after this time, if it has enough bytes to tell a rate.
pub(super) const SHORT_WINDOW_MS: u64 = 100;
pub(super) const SHORT_WINDOW_BYTES: u64 = 4 * DISK_REQUEST_MAX_BYTES;
/// A probe goes on while a window exceeds this percentage of those before. The peer's disk queue is
/// probably still growing then.
const RISING_PERCENT: u64 = 125;
/// The same in a brief probe, where a further window costs little.
const BRIEF_RISING_PERCENT: u64 = 115;
/// The least that counts of a brief probe's best window. Bursts add up to a third, so a still lower
/// window has met a stall, or a peer that holds back again.
const BRIEF_RESULT_MIN_PERCENT: u64 = 80;
/// Two windows agree if the lower has this percentage of the higher. Copies then keep half of
/// either.
const AGREEING_PERCENT: u64 = (50 * 100_u64).div_ceil(super::FLOOR_PERCENT);
/// Windows that earn one probe. Probes hurt clients, and this keeps them out of the p99 of a long
/// drain.
pub(super) const WINDOWS_PER_PROBE: u32 = 240;
/// Probes that can be saved up for the beginning of a drain, when its nodes first meet.
pub(super) const SAVED_PROBES_MAX: u32 = 8;
/// Probes that are kept for those on which the promise depends.
const RESERVED_PROBES: u32 = 3;

const _: () = assert!(WINDOWS_PER_PROBE > 100 * PROBE_MIN_WINDOWS);

/// A peer's answer to the invitation to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeAnswer {
    /// The peer has lifted its limits.
    Joined,
    /// The peer keeps its limits.
    Declined,
}

/// Why a node wants a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeNeed {
    /// The peak is unknown, or may be far too low.
    Essential,
    /// The peak would only become more exact.
    Optional,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ProbeBudget {
    owed_windows: u32,
}

impl ProbeBudget {
    pub(super) const fn earn(&mut self) {
        self.owed_windows = self.owed_windows.saturating_sub(1);
    }

    pub(super) const fn spend(&mut self) {
        self.owed_windows += WINDOWS_PER_PROBE;
    }

    pub(super) const fn has_one(&self) -> bool {
        self.allows(ProbeNeed::Essential)
    }

    pub(super) const fn allows(&self, need: ProbeNeed) -> bool {
        let spent = self.owed_windows.div_ceil(WINDOWS_PER_PROBE);
        match need {
            ProbeNeed::Essential => spent < SAVED_PROBES_MAX,
            ProbeNeed::Optional => spent < SAVED_PROBES_MAX - RESERVED_PROBES,
        }
    }
}

/// The rate of unthrottled copies under some load.
#[derive(Clone, Debug)]
pub(super) struct Measurement {
    pub(super) bytes_per_s: u64,
    pub(super) load: CopyLoad,
}

pub(super) struct ProbeOutcome {
    /// `None` if no peer took part, or the moves ended within the first window.
    pub(super) measurement: Option<Measurement>,
    pub(super) has_absent_peer: bool,
    pub(super) worst_p99_us: u64,
    pub(super) has_hurt_clients: bool,
    pub(super) was_brief: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Probe {
    pub(super) is_brief: bool,
    first_moves: MovePattern,
    /// The moves at the end of the best window.
    best_moves: MovePattern,
    best_bytes_per_s: u64,
    /// The highest rate after the best window. Earlier ones may have had a shorter disk queue.
    repeated_bytes_per_s: Option<u64>,
    participants: BTreeSet<NodeId>,
    has_invited: bool,
    windows: u32,
    /// The windows that have ended since a peer last lifted its limits.
    joint_windows: u32,
    elapsed_ms: u64,
    has_hurt_clients: bool,
    range_bytes: u64,
    worst_p99_us: u64,
}

impl Probe {
    pub(super) fn new(first_moves: MovePattern, is_brief: bool) -> Self {
        Self {
            is_brief,
            first_moves,
            ..Self::default()
        }
    }

    /// Lets a peer's probe share this one, if the limits can stay lifted for long enough.
    pub(super) const fn admit_peer(&mut self) -> bool {
        let has_just_begun = self.elapsed_ms < THROTTLE_WINDOW_MS;
        if has_just_begun {
            self.joint_windows = 0;
        }
        has_just_begun
    }

    pub(super) fn take_invitations(&mut self) -> Option<Vec<NodeId>> {
        if core::mem::replace(&mut self.has_invited, true) {
            return None;
        }

        let mut peers = BTreeSet::new();
        peers.extend(self.first_moves.peers().cloned());
        Some(peers.into_iter().collect())
    }

    pub(super) fn add_participant(&mut self, peer: NodeId) {
        self.participants.insert(peer);
        self.joint_windows = 0;
    }

    fn has_absent_peer(&self) -> bool {
        let mut peers = self.first_moves.peers();
        peers.any(|peer| !self.participants.contains(peer))
    }

    /// Takes a window, and returns whether the probe goes on. `clients` is `None` if there are none
    /// to protect.
    pub(super) fn step(
        &mut self,
        window: &ThrottleWindowStats,
        moves: &MovePattern,
        has_widened: bool,
        clients: Option<&ClientLatency>,
    ) -> bool {
        if moves.is_empty() {
            return false;
        }

        self.windows += 1;
        self.joint_windows += 1;
        self.elapsed_ms = self.elapsed_ms.saturating_add(window.elapsed_ms);
        self.range_bytes = self.range_bytes.max(window.longest_range_bytes);
        self.worst_p99_us = match window.samples {
            // The calls may all be stalled.
            0 => u64::MAX,
            _ => self.worst_p99_us.max(window.p99_us),
        };
        self.has_hurt_clients |= clients.is_some_and(|usual| usual.has_jumped(self.worst_p99_us));

        let bytes_per_s = window.settled_bytes_per_s();
        let rising_percent = if self.is_brief {
            BRIEF_RISING_PERCENT
        } else {
            RISING_PERCENT
        };
        let is_rising = bytes_per_s / rising_percent > self.best_bytes_per_s / 100;

        // Of two windows that disagree, either may be the odd one, so a third decides.
        let needs_third = self.repeated_bytes_per_s.is_none()
            && bytes_per_s < self.best_bytes_per_s / 100 * AGREEING_PERCENT;

        if bytes_per_s > self.best_bytes_per_s {
            self.best_bytes_per_s = bytes_per_s;
            self.best_moves = moves.clone();
            self.repeated_bytes_per_s = None;
        } else {
            self.repeated_bytes_per_s = self.repeated_bytes_per_s.max(Some(bytes_per_s));
        }

        if self.windows < PROBE_MIN_WINDOWS {
            return true;
        }
        if is_rising || has_widened {
            return self.elapsed_ms < PROBE_MAX_MS;
        }

        let is_measured =
            self.joint_windows >= PROBE_MIN_WINDOWS && !self.has_absent_peer() && !needs_third;
        self.elapsed_ms < PROBE_MS && !(is_measured && self.has_hurt_clients)
    }

    /// The best window, unless it may have been a burst. Socket buffers can raise a full window
    /// too, but only up to the speed of this node's own disk, and the slower end still measures
    /// the move's real speed.
    fn peak_bytes_per_s(&self) -> u64 {
        let least = self.best_bytes_per_s / 100 * BRIEF_RESULT_MIN_PERCENT;
        match self.repeated_bytes_per_s {
            Some(repeated) if self.is_brief => repeated.max(least),
            _ => self.best_bytes_per_s,
        }
    }

    pub(super) fn outcome(self) -> ProbeOutcome {
        let takes_part = |peer: &NodeId| self.participants.contains(peer);
        let mut load = self.first_moves.load_with(self.range_bytes, &takes_part);
        load.narrow_to(&self.best_moves.load_with(self.range_bytes, &takes_part));

        let bytes_per_s = self.peak_bytes_per_s();
        ProbeOutcome {
            measurement: (!load.is_empty()).then_some(Measurement { bytes_per_s, load }),
            has_absent_peer: self.has_absent_peer(),
            has_hurt_clients: self.has_hurt_clients,
            was_brief: self.is_brief,
            worst_p99_us: self.worst_p99_us,
        }
    }
}
