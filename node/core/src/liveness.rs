//! The leader's failure detector: uses heartbeats to decide which members are alive, which get a
//! move lease, and when a forced promotion is allowed.
//!
//! Invariants:
//! - a heartbeat is answered only after a quorum round that *started after it arrived* confirmed
//!   this leader, and after everything committed before that round is applied here; so no lease
//!   comes from a deposed leader or over a death that it has not seen;
//! - heartbeats share rounds, since each round goes to every member;
//! - a member that is marked dead, or whose death is being proposed, gets no lease before it is
//!   marked alive again (R11);
//! - silence is counted on this leader's own clock alone, from the later of its election and the
//!   last heartbeat of the registered process; a gap in its own confirmation (a stall, a lost
//!   quorum) restarts the timers, because the leader itself may have been cut off;
//! - lease + drift < dead-after < force-promote-after, so every lease of a silent owner has run
//!   out long before anyone may promote its partitions.

mod types;

pub use types::{
    ForcedPromotionRefusal, HeartbeatId, LeadershipCheckId, LivenessEffect, LivenessInput,
    LivenessTimeouts, PENDING_HEARTBEATS_MAX, ProposalResult, round_spacing_ms,
};

use crate::ids::{DeathGeneration, MonoMs, NodeId, NodeIncarnation, RaftIndex, RaftTerm};
use crate::meta::{Command, MemberStatus, MetaState};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The leader's heartbeat state for one member.
#[derive(Clone, Debug, Hash)]
struct Watched {
    incarnation: NodeIncarnation,
    status: MemberStatus,
    draining: bool,
    deaths: DeathGeneration,
    heard: MonoMs,
    /// Marking the member dead was proposed and the outcome is unknown, so it gets no lease.
    dying: bool,
    /// The outcome of that proposal is known once this log index is applied here.
    settles_at: Option<RaftIndex>,
    /// A proposal to mark the member dead or alive is in flight.
    proposing: bool,
}

#[derive(Clone, Debug, Hash)]
struct Waiting {
    beat: HeartbeatId,
    node: NodeId,
    incarnation: NodeIncarnation,
}

#[derive(Clone, Debug, Hash)]
struct Leadership {
    term: RaftTerm,
    /// Heartbeats for which no quorum round has started yet.
    fresh: Vec<Waiting>,
    /// The running leadership check (quorum round), its start time, and the heartbeats that wait
    /// for it.
    round: Option<(LeadershipCheckId, MonoMs, Vec<Waiting>)>,
    /// Heartbeats whose quorum round has succeeded, and that wait until this Raft index is applied
    /// here.
    confirmed: Vec<(RaftIndex, Waiting)>,
    /// A quorum round failed to confirm leadership; the next one waits for a timer tick.
    resting: bool,
    /// Until then, heartbeats gather for the next round.
    held_until: MonoMs,
    /// The caller was asked to tell when `held_until` has come.
    has_timer: bool,
    /// The start of the latest quorum round that confirmed this leader; initially the time of its
    /// election.
    confirmed_at: MonoMs,
}

/// The state machine of the leader's failure detector.
#[derive(Clone, Debug, Hash)]
pub struct FailureDetectorMachine {
    timings: LivenessTimeouts,
    applied: RaftIndex,
    members: BTreeMap<NodeId, Watched>,
    leading: Option<Leadership>,
    next_round: u64,
}

impl FailureDetectorMachine {
    /// Creates the failure detector of a node that is not the leader yet.
    ///
    /// # Panics
    /// When `timings` are not [ordered](LivenessTimeouts::are_ordered).
    pub fn new(timings: LivenessTimeouts) -> Self {
        assert!(timings.are_ordered(), "{timings:?} fence nothing");
        Self {
            timings,
            applied: RaftIndex(0),
            members: BTreeMap::new(),
            leading: None,
            next_round: 1,
        }
    }

    /// Takes one input and returns the effects to perform.
    #[must_use]
    pub fn step(&mut self, now: MonoMs, input: LivenessInput<'_>) -> Vec<LivenessEffect> {
        let mut effects = Vec::new();
        match input {
            LivenessInput::Leading { term } => self.lead(now, term, &mut effects),
            LivenessInput::Following => self.follow(&mut effects),
            LivenessInput::Applied(state) => self.apply(now, state),
            LivenessInput::Beat {
                beat,
                node,
                incarnation,
            } => self.beat(now, beat, node, incarnation, &mut effects),
            LivenessInput::Round { round, commit } => self.round_ended(now, round, commit),
            LivenessInput::Proposed { node, end } => self.proposed(&node, end),
            LivenessInput::RoundDue => self.end_hold(now),
            LivenessInput::Tick => self.tick(now, &mut effects),
        }
        self.answer(&mut effects);
        self.start_round(now, false, &mut effects);
        effects
    }

    /// Whether this leader may propose a forced promotion over the owner's death `deaths`: asked
    /// at the leader just before it proposes, whoever wants the promotion.
    ///
    /// # Errors
    /// [`ForcedPromotionRefusal`] says why not.
    pub fn check_forced_promotion(
        &self,
        now: MonoMs,
        owner: &NodeId,
        deaths: DeathGeneration,
    ) -> Result<(), ForcedPromotionRefusal> {
        if self.leading.is_none() {
            return Err(ForcedPromotionRefusal::NotLeading);
        }
        let Some(owner) = self.members.get(owner) else {
            return Err(ForcedPromotionRefusal::NotDead);
        };
        if owner.status != MemberStatus::Dead || owner.deaths != deaths {
            return Err(ForcedPromotionRefusal::NotDead);
        }
        let silent = now.since(owner.heard);
        if silent < self.timings.force_promote_after_ms {
            let left_ms = self.timings.force_promote_after_ms - silent;
            return Err(ForcedPromotionRefusal::Wait { left_ms });
        }
        Ok(())
    }

    /// A copy with times relative to `now`, for model checks; see [`MonoMs::rebased`].
    pub fn with_normalized_times(&self, now: MonoMs) -> Self {
        let mut machine = self.clone();
        machine.next_round = 0;
        for member in machine.members.values_mut() {
            member.heard = member.heard.rebased(now);
        }
        if let Some(leading) = &mut machine.leading {
            leading.confirmed_at = leading.confirmed_at.rebased(now);
            leading.held_until = MonoMs(0);
            if let Some((round, started, _)) = &mut leading.round {
                *round = LeadershipCheckId(0);
                *started = started.rebased(now);
            }
        }
        machine
    }

    /// Time since a member's last heartbeat, in ms; `None` if this node is not the leader or the
    /// member is unknown.
    pub fn since_last_heartbeat_ms(&self, now: MonoMs, node: &NodeId) -> Option<u64> {
        self.leading.as_ref()?;
        Some(now.since(self.members.get(node)?.heard))
    }

    fn lead(&mut self, now: MonoMs, term: RaftTerm, effects: &mut Vec<LivenessEffect>) {
        self.follow(effects);
        self.clocks_anew(now);
        for member in self.members.values_mut() {
            member.dying = false;
            member.settles_at = None;
            member.proposing = false;
        }
        self.leading = Some(Leadership {
            term,
            fresh: Vec::new(),
            round: None,
            confirmed: Vec::new(),
            resting: false,
            held_until: now,
            has_timer: false,
            confirmed_at: now,
        });
    }

    fn follow(&mut self, effects: &mut Vec<LivenessEffect>) {
        let Some(leading) = self.leading.take() else {
            return;
        };
        let in_round = leading.round.into_iter().flat_map(|(_, _, beats)| beats);
        let confirmed = leading.confirmed.into_iter().map(|(_, beat)| beat);
        for waiting in leading.fresh.into_iter().chain(in_round).chain(confirmed) {
            effects.push(LivenessEffect::Refuse {
                beat: waiting.beat,
                busy: false,
            });
        }
    }

    fn clocks_anew(&mut self, now: MonoMs) {
        for member in self.members.values_mut() {
            member.heard = member.heard.max(now);
        }
    }

    /// Brings the watched members in line with newly applied metadata.
    fn apply(&mut self, now: MonoMs, state: &MetaState) {
        if state.applied < self.applied {
            // Ignore metadata that is older than the version already seen.
            return;
        }

        self.applied = state.applied;
        self.members.retain(|id, _| state.members.contains_key(id));
        for (id, member) in &state.members {
            let watched = self.members.entry(id.clone()).or_insert(Watched {
                incarnation: member.incarnation,
                status: member.status,
                draining: member.draining,
                deaths: member.deaths,
                heard: now,
                dying: false,
                settles_at: None,
                proposing: false,
            });

            if watched.incarnation != member.incarnation {
                // The node has restarted and just registered. A pending proposal to mark its old
                // process dead no longer applies.
                watched.incarnation = member.incarnation;
                watched.heard = now;
                watched.dying = false;
            }

            // A proposal to mark the member dead is over once its outcome shows in the metadata.
            let is_outcome_known = watched
                .settles_at
                .take_if(|index| *index <= self.applied)
                .is_some();
            if is_outcome_known || watched.deaths != member.deaths {
                watched.dying = false;
                watched.settles_at = None;
            }

            watched.status = member.status;
            watched.draining = member.draining;
            watched.deaths = member.deaths;
        }
    }

    /// Queues a heartbeat for the next quorum round, or refuses it.
    fn beat(
        &mut self,
        now: MonoMs,
        beat: HeartbeatId,
        node: &NodeId,
        incarnation: NodeIncarnation,
        effects: &mut Vec<LivenessEffect>,
    ) {
        let unanswered = self.unanswered_heartbeat_count();
        let Some(leading) = self.leading.as_mut() else {
            effects.push(LivenessEffect::Refuse { beat, busy: false });
            return;
        };
        if unanswered >= PENDING_HEARTBEATS_MAX {
            effects.push(LivenessEffect::Refuse { beat, busy: true });
            return;
        }

        // A heartbeat counts on arrival, even before leadership is confirmed: that can only delay
        // marking the member dead.
        if let Some(member) = self.members.get_mut(node)
            && member.incarnation == incarnation
        {
            member.heard = member.heard.max(now);
        }

        leading.fresh.push(Waiting {
            beat,
            node: node.clone(),
            incarnation,
        });
    }

    /// The number of heartbeats that wait for this leader's response.
    pub fn unanswered_heartbeat_count(&self) -> usize {
        self.leading.as_ref().map_or(0, |leading| {
            let in_round = leading
                .round
                .as_ref()
                .map_or(0, |(_, _, beats)| beats.len());
            leading.fresh.len() + in_round + leading.confirmed.len()
        })
    }

    /// Starts a quorum round for the queued heartbeats, if one is due. With `is_forced`, it needs
    /// no heartbeat and is not held back.
    fn start_round(&mut self, now: MonoMs, is_forced: bool, effects: &mut Vec<LivenessEffect>) {
        let Some(leading) = self.leading.as_mut() else {
            return;
        };
        let is_needed = is_forced || !leading.fresh.is_empty();
        if leading.round.is_some() || leading.resting || !is_needed {
            return;
        }

        // A removal waits for a draining member's heartbeat, and a dead one's partitions for its
        // own.
        let is_urgent = |waiting: &Waiting| {
            let member = self.members.get(&waiting.node);
            member.is_some_and(|member| member.draining || member.status == MemberStatus::Dead)
        };
        let until = leading.held_until;
        // Rounds are spaced out, so that heartbeats gather and share one.
        if now < until && !is_forced && !leading.fresh.iter().any(is_urgent) {
            if !leading.has_timer {
                leading.has_timer = true;
                effects.push(LivenessEffect::HoldRound { until });
            }
            return;
        }

        leading.held_until = now.plus_ms(self.timings.round_spacing_ms);
        let round = LeadershipCheckId(self.next_round);
        self.next_round += 1;
        let beats = core::mem::take(&mut leading.fresh);
        leading.round = Some((round, now, beats));
        effects.push(LivenessEffect::StartRound { round });
    }

    fn end_hold(&mut self, now: MonoMs) {
        if let Some(leading) = self.leading.as_mut() {
            leading.held_until = now;
            leading.has_timer = false;
        }
    }

    fn round_ended(&mut self, now: MonoMs, round: LeadershipCheckId, commit: Option<RaftIndex>) {
        let Some(leading) = self.leading.as_mut() else {
            return;
        };
        let Some((_, started, beats)) = leading.round.take_if(|(id, ..)| *id == round) else {
            return;
        };
        let Some(commit) = commit else {
            // Leadership was not confirmed, so these heartbeats wait for the next quorum round.
            leading.fresh.splice(0..0, beats);
            leading.resting = true;
            return;
        };
        let gap = started.since(leading.confirmed_at) > self.timings.lease_ms;
        leading.confirmed_at = started;
        leading
            .confirmed
            .extend(beats.into_iter().map(|beat| (commit, beat)));
        if gap {
            self.clocks_anew(now);
        }
    }

    fn proposed(&mut self, node: &NodeId, end: ProposalResult) {
        let applied = self.applied;
        let Some(member) = self.members.get_mut(node) else {
            return;
        };
        member.proposing = false;
        match end {
            ProposalResult::Logged(index) if index > applied => {
                member.settles_at = member.dying.then_some(index);
            }
            ProposalResult::Logged(_) | ProposalResult::NotProposed => member.dying = false,
            // The proposal may still commit, so the member gets no lease until a retry has a known
            // outcome.
            ProposalResult::Unknown => {}
        }
    }

    /// Proposes to mark silent members dead.
    fn tick(&mut self, now: MonoMs, effects: &mut Vec<LivenessEffect>) {
        let Some(leading) = self.leading.as_mut() else {
            return;
        };
        leading.resting = false;

        // If no quorum has confirmed this leader lately, it may be the one that is cut off, so it
        // marks no member dead.
        let unconfirmed_ms = now.since(leading.confirmed_at);
        let is_confirmed = unconfirmed_ms <= self.timings.lease_ms;
        let needs_confirmation = unconfirmed_ms >= self.timings.heartbeat_ms;

        for (id, member) in &mut self.members {
            let is_silent = now.since(member.heard) >= self.timings.dead_after_ms;
            let should_die = member.status == MemberStatus::Alive && (is_silent || member.dying);
            let has_open_proposal = member.proposing || member.settles_at.is_some();
            if !is_confirmed || has_open_proposal || !should_die {
                continue;
            }

            member.dying = true;
            member.proposing = true;
            effects.push(LivenessEffect::Propose {
                node: id.clone(),
                command: Command::MarkDead {
                    id: id.clone(),
                    incarnation: member.incarnation,
                    deaths: member.deaths,
                },
            });
        }

        self.start_round(now, needs_confirmation, effects);
    }

    /// Responds to the heartbeats whose quorum round has succeeded and whose commit index is
    /// applied here.
    fn answer(&mut self, effects: &mut Vec<LivenessEffect>) {
        let Some(leading) = self.leading.as_mut() else {
            return;
        };

        let applied = self.applied;
        let (ready, not_yet_applied): (Vec<_>, Vec<_>) = core::mem::take(&mut leading.confirmed)
            .into_iter()
            .partition(|(commit, _)| *commit <= applied);
        leading.confirmed = not_yet_applied;

        for (commit, waiting) in ready {
            let member = self
                .members
                .get_mut(&waiting.node)
                .filter(|member| member.incarnation == waiting.incarnation);
            let registered = member.is_some();

            // Only a living member gets a lease. One that is marked dead has to be marked alive
            // first.
            let mut lease_ms = 0;
            if let Some(member) = member {
                if member.status == MemberStatus::Alive && !member.dying {
                    lease_ms = self.timings.lease_ms;
                } else if member.status == MemberStatus::Dead && !member.proposing {
                    member.proposing = true;
                    effects.push(LivenessEffect::Propose {
                        node: waiting.node.clone(),
                        command: Command::MarkAlive {
                            id: waiting.node.clone(),
                            incarnation: member.incarnation,
                            deaths: member.deaths,
                        },
                    });
                }
            }

            effects.push(LivenessEffect::Answer {
                beat: waiting.beat,
                commit,
                lease_ms,
                term: leading.term,
                registered,
            });
        }
    }
}

#[cfg(test)]
mod tests;
