//! Decides which peers a node routes around, without a leader.
//!
//! The leader calls a node dead only after a long silence, because that verdict fences leases and
//! moves. It never comes for a full disk, a firewall or a lost majority. So each node also keeps a
//! quick opinion of its own. When a call is late or fails, the node probes that peer until it is
//! well again. A peer that fails its probes for a second is a *suspect*.
//!
//! ```text
//! well ── a probe is late ──▶ overdue ── for a second ──▶ suspect ── a good answer ──▶ well
//!   └───────── probes fail, or report trouble, for a second ──▲
//! ```
//!
//! A single partition can fail too, while its owner is well: its log cannot be opened or written.
//! It is avoided like a suspect's partitions, from its first refusal until a probe of it succeeds.
//!
//! Invariants: suspicion steers only work that was never sent, so a false alarm costs a detour; it
//! is no input to leases, promotions, votes, deletions or the feeding of children; time passes only
//! by looks, so a node that was paused does not blame its peers.

use crate::disk_hang::DISK_STALLED_AFTER_MS;
use crate::ids::{CopyId, NodeId, PartitionIndex, PartitionKey};
use crate::lateness::Lateness;
use crate::meta::{Member, MemberStatus, MetaState, Topic};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;

/// The time between two looks at a peer that is being probed.
pub const PEER_LOOK_MS: u64 = 100;
/// The least `suspect_after_ms`: a late call, and the retransmission of a lost probe.
pub const SUSPECT_AFTER_MIN_MS: u64 = 500;
/// The longest round trip that is allowed for. A slower answer has waited in a queue.
pub const ROUND_TRIP_MAX_MS: u64 = 400;
/// A refusal for lack of space counts this long, since a peer measures its space once a second.
const FULL_REFUSAL_MS: u64 = 2_000;

/// What is wrong with a peer, from the mildest to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Suspicion {
    /// It is no suspect yet. Records for it stay unsent, so that they can still go elsewhere.
    Overdue,
    /// It is starting or stopping.
    NotServing,
    /// Its disk is full.
    DiskFull,
    /// Its disk ends no writes.
    DiskStalled,
    /// Calls to it fail at once.
    Unreachable,
    /// Calls to it get no answer.
    Silent,
}

impl Suspicion {
    /// The value of a metric's label.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Overdue => "overdue",
            Self::NotServing => "not_serving",
            Self::DiskFull => "disk_full",
            Self::DiskStalled => "disk_stalled",
            Self::Unreachable => "unreachable",
            Self::Silent => "silent",
        }
    }

    /// A clause about the peer, for people.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Overdue => "its answer is late",
            Self::NotServing => "it is starting or stopping",
            Self::DiskFull => "its disk is full",
            Self::DiskStalled => "its disk has stalled",
            Self::Unreachable => "connections to it fail",
            Self::Silent => "it does not answer",
        }
    }

    /// Whether a peer's report says that the suspect does not respond at all. A report has only the
    /// [reason](Self::reason), and the last release compares it too, so those clauses must stay.
    pub fn means_no_response(reason: &str) -> bool {
        [Self::Unreachable.reason(), Self::Silent.reason()].contains(&reason)
    }
}

/// One node's opinion of the peers and partitions that are not well.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Suspects {
    peers: BTreeMap<NodeId, Suspicion>,
    /// Each is named with its epoch, so a partition that has moved is trusted again at once.
    failed_partitions: Arc<BTreeSet<CopyId>>,
}

/// Of several opinions about one peer, the worst counts.
impl FromIterator<(NodeId, Suspicion)> for Suspects {
    fn from_iter<I: IntoIterator<Item = (NodeId, Suspicion)>>(opinions: I) -> Self {
        let mut peers = BTreeMap::new();
        for (node, suspicion) in opinions {
            let worst = peers.entry(node).or_insert(suspicion);
            *worst = suspicion.max(*worst);
        }
        Self {
            peers,
            failed_partitions: Arc::default(),
        }
    }
}

impl Suspects {
    /// What is wrong with a peer, even if it is only overdue.
    pub fn of(&self, node: &NodeId) -> Option<Suspicion> {
        self.peers.get(node).copied()
    }

    /// Whether a peer is a suspect.
    pub fn contains(&self, node: &NodeId) -> bool {
        self.of(node) > Some(Suspicion::Overdue)
    }

    /// The suspects, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (&NodeId, Suspicion)> {
        let peers = self
            .peers
            .iter()
            .map(|(node, suspicion)| (node, *suspicion));
        peers.filter(|(_, suspicion)| *suspicion != Suspicion::Overdue)
    }

    /// Whether a call to a peer would wait for its whole deadline.
    pub fn is_silent(&self, node: &NodeId) -> bool {
        self.of(node) == Some(Suspicion::Silent)
    }

    /// Whether a node answers calls, though it may be unable to store.
    pub fn can_reach(&self, member: &Member) -> bool {
        member.status == MemberStatus::Alive && self.of(&member.id) < Some(Suspicion::Unreachable)
    }

    /// Whether most of the members are out of this node's reach.
    pub fn is_cut_off(&self, state: &MetaState) -> bool {
        let members = state.members.values();
        let unreached = members.filter(|member| !self.can_reach(member)).count();
        2 * unreached > state.members.len()
    }

    /// Whether new records may be routed to a node.
    pub fn can_route_to(&self, state: &MetaState, node: &NodeId) -> bool {
        state.is_alive(node) && !self.contains(node)
    }

    /// Whether new records may be routed to a partition: it exists, it has not failed, and its
    /// owner is not away.
    pub fn can_route_to_partition(
        &self,
        state: &MetaState,
        topic: &Topic,
        partition: PartitionIndex,
    ) -> bool {
        let key = PartitionKey {
            topic: topic.id,
            partition,
        };
        topic
            .partitions
            .get(partition.0 as usize)
            .is_some_and(|at| {
                let epoch = at.epoch;
                self.can_route_to(state, &at.owner) && !self.has_failed(CopyId { key, epoch })
            })
    }

    /// Whether a partition is known to take no records in this epoch.
    pub fn has_failed(&self, copy: CopyId) -> bool {
        self.failed_partitions.contains(&copy)
    }

    /// Notes that a partition has failed, or works again.
    pub fn set_failed(&mut self, copy: CopyId, has_failed: bool) {
        let failed_partitions = Arc::make_mut(&mut self.failed_partitions);
        if has_failed {
            failed_partitions.insert(copy);
        } else {
            failed_partitions.remove(&copy);
        }
    }

    /// Takes over another opinion of the peers, and keeps this one's of the partitions.
    pub fn adopt_peers(&mut self, other: Self) {
        self.peers = other.peers;
    }

    /// The partitions that have failed in only one of two opinions.
    pub fn failures_differing_from<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = &'a CopyId> {
        let is_shared = Arc::ptr_eq(&self.failed_partitions, &other.failed_partitions);
        let differing = self
            .failed_partitions
            .symmetric_difference(&other.failed_partitions);

        (!is_shared).then_some(differing).into_iter().flatten()
    }
}

/// How a probe has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The peer can store records.
    Ready,
    /// The peer says why it cannot store.
    Reported(Suspicion),
    /// There was no answer.
    Failed,
}

/// Estimates how long a peer takes to answer, from its last two answers.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundTrip {
    older_ms: u64,
    newer_ms: u64,
}

impl RoundTrip {
    /// The peer has answered after `elapsed_ms`.
    pub fn note(&mut self, elapsed_ms: u64) {
        self.older_ms = self.newer_ms;
        self.newer_ms = elapsed_ms.min(ROUND_TRIP_MAX_MS);
    }

    /// The shorter of the two times, since one call may have met a pause or a lost packet.
    pub fn estimate_ms(&self) -> u64 {
        self.older_ms.min(self.newer_ms)
    }
}

/// Judges one peer by probes, of which one is open at a time.
#[derive(Clone, Debug)]
pub struct PeerHealth {
    suspect_after_ms: u64,
    /// It applies only to silence, because load alone makes no probe fail.
    lateness: Lateness,
    /// For how long the open probe has heard nothing of the peer.
    silent_ms: Option<u64>,
    /// What the latest probe has found, and for how long the probes have found any trouble.
    trouble: Option<(Suspicion, u64)>,
    /// The time since the peer refused records for lack of space.
    since_full_ms: Option<u64>,
    round_trip: RoundTrip,
}

impl PeerHealth {
    /// A peer that is well.
    pub const fn new(suspect_after_ms: u64, lateness: Lateness) -> Self {
        Self {
            suspect_after_ms,
            lateness,
            silent_ms: None,
            trouble: None,
            since_full_ms: None,
            round_trip: RoundTrip {
                older_ms: 0,
                newer_ms: 0,
            },
        }
    }

    /// A probe is sent.
    pub const fn begin_probe(&mut self) {
        self.silent_ms = Some(0);
    }

    /// [`PEER_LOOK_MS`] have passed.
    pub fn look(&mut self) {
        let trouble_ms = self.trouble.as_mut().map(|(_, trouble_ms)| trouble_ms);
        let timers = [
            trouble_ms,
            self.silent_ms.as_mut(),
            self.since_full_ms.as_mut(),
        ];

        for elapsed_ms in timers.into_iter().flatten() {
            *elapsed_ms += PEER_LOOK_MS;
        }
    }

    /// The peer has answered another call. A probe that queues behind those is no sign of trouble.
    pub fn note_answer(&mut self) {
        self.silent_ms = self.silent_ms.map(|_| 0);
    }

    /// The peer has refused records for lack of space.
    pub const fn note_disk_full(&mut self) {
        self.since_full_ms = Some(0);
    }

    /// The open probe has ended after `elapsed_ms`.
    pub fn end_probe(&mut self, outcome: ProbeOutcome, elapsed_ms: u64, is_own_disk_stalled: bool) {
        let was_silent = self.is_silent();
        let silent_ms = self.silent_ms.take().unwrap_or(0);
        if outcome != ProbeOutcome::Failed {
            self.round_trip.note(elapsed_ms);
        }

        self.since_full_ms
            .take_if(|since_ms| *since_ms >= FULL_REFUSAL_MS);

        // Each finding comes with the time for which it is known to have lasted.
        let finding = match outcome {
            ProbeOutcome::Failed if was_silent => Some((Suspicion::Silent, self.suspect_after_ms)),
            ProbeOutcome::Failed => Some((Suspicion::Unreachable, silent_ms)),
            // If storage that the nodes share has stalled, a detour gains nothing.
            ProbeOutcome::Reported(Suspicion::DiskStalled) if is_own_disk_stalled => None,
            ProbeOutcome::Reported(cause @ Suspicion::DiskStalled) => {
                Some((cause, DISK_STALLED_AFTER_MS))
            }
            ProbeOutcome::Reported(cause) => Some((cause, 0)),
            ProbeOutcome::Ready => self.since_full_ms.map(|_| (Suspicion::DiskFull, 0)),
        };

        let trouble_ms = self.trouble.map_or(0, |(_, trouble_ms)| trouble_ms);
        self.trouble = finding.map(|(cause, lasted_ms)| (cause, lasted_ms.max(trouble_ms)));
    }

    /// Whether the probes must go on.
    pub const fn has_trouble(&self) -> bool {
        self.trouble.is_some()
    }

    /// What is wrong with the peer, if anything.
    pub fn suspicion(&self) -> Option<Suspicion> {
        let overdue_ms = self.lateness.stretch(PEER_LOOK_MS) + 2 * self.round_trip_ms();
        let is_overdue = self.silent_ms >= Some(overdue_ms);

        match self.trouble {
            _ if self.is_silent() => Some(Suspicion::Silent),
            Some((cause, trouble_ms)) if trouble_ms >= self.suspect_after_ms => Some(cause),
            Some((Suspicion::DiskStalled, _)) => Some(Suspicion::Overdue),
            _ => is_overdue.then_some(Suspicion::Overdue),
        }
    }

    /// A probe may have to connect first, which takes up to four round trips.
    fn is_silent(&self) -> bool {
        let limit_ms = self
            .lateness
            .stretch(self.suspect_after_ms)
            .saturating_add(4 * self.round_trip_ms());
        self.silent_ms
            .is_some_and(|silent_ms| self.lateness.late_call_ms() + silent_ms >= limit_ms)
    }

    /// How long the peer takes to answer a probe.
    pub fn round_trip_ms(&self) -> u64 {
        self.round_trip.estimate_ms()
    }
}

#[cfg(test)]
mod tests;
