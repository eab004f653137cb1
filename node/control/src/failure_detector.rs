//! Answers heartbeats on the leader, and marks members dead or alive as the core crate decides.
//!
//! Invariants: a heartbeat counts only when a quorum round that began after its arrival has
//! confirmed this leader.

use crate::ControlCore;
use narad_base::clock::mono_ms;
use narad_base::config::ClusterTimings;
use narad_base::messages::{HeartbeatResponse, NodeHeartbeat, ProposeError};
use narad_core::ids::{MonoMs, NodeId};
use narad_core::liveness::{
    FailureDetectorMachine, ForcedPromotionRefusal, HeartbeatId, LeadershipCheckId, LivenessEffect,
    LivenessInput, ProposalResult,
};
use narad_core::meta::Command;
use narad_wire::runtime::cold;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::oneshot;

/// The leader's liveness state machine, and the heartbeats that await its response.
pub(super) struct FailureDetector {
    machine: FailureDetectorMachine,
    waiting: BTreeMap<HeartbeatId, oneshot::Sender<Result<HeartbeatResponse, ProposeError>>>,
    next_beat: u64,
}

impl FailureDetector {
    pub(super) fn new(timings: &ClusterTimings) -> Self {
        Self {
            machine: FailureDetectorMachine::new(narad_core::liveness::LivenessTimeouts {
                heartbeat_ms: timings.heartbeat_ms,
                lease_ms: timings.move_lease_ms,
                drift_ms: timings.clock_drift_ms,
                dead_after_ms: timings.dead_after_ms,
                force_promote_after_ms: timings.force_promote_after_ms,
                round_spacing_ms: narad_core::liveness::round_spacing_ms(
                    timings.heartbeat_ms,
                    timings.move_lease_ms,
                ),
            }),
            waiting: BTreeMap::new(),
            next_beat: 1,
        }
    }

    /// For how long this leader has not heard a member, in ms.
    pub(super) fn silent_ms(&self, now: MonoMs, node: &NodeId) -> Option<u64> {
        self.machine.since_last_heartbeat_ms(now, node)
    }
}

impl ControlCore {
    /// Handles a heartbeat from any node, this one included.
    pub(super) async fn handle_heartbeat(
        self: &Rc<Self>,
        beat: NodeHeartbeat,
    ) -> Result<HeartbeatResponse, ProposeError> {
        let (answer, receiver) = oneshot::channel();
        let id = {
            let mut detector = self.failure_detector.borrow_mut();
            let id = HeartbeatId(detector.next_beat);
            detector.next_beat += 1;
            detector.waiting.insert(id, answer);
            id
        };

        self.step_failure_detector(LivenessInput::Beat {
            beat: id,
            node: &beat.node,
            incarnation: beat.incarnation,
        });
        let mut answer = receiver.await.unwrap_or_else(|_| {
            Err(ProposeError::Unavailable {
                reason: "the node is shutting down".into(),
            })
        })?;

        if answer.registered {
            let state = self.state();
            let news = self.heartbeat_reports.borrow_mut().note(&beat, &state);
            answer.wants_ends = news.lacks_ends;

            // This report may unblock the sender's removal, or a move.
            if news.for_planner || (news.for_removal && state.is_leaving(&beat.node)) {
                self.replan.notify_one();
            }
        }
        Ok(answer)
    }

    /// Feeds an input to the liveness state machine and performs its effects.
    pub(super) fn step_failure_detector(self: &Rc<Self>, input: LivenessInput<'_>) {
        let effects = self
            .failure_detector
            .borrow_mut()
            .machine
            .step(mono_ms(), input);
        for effect in effects {
            match effect {
                LivenessEffect::Answer {
                    beat,
                    commit,
                    lease_ms,
                    term,
                    registered,
                } => self.answer(
                    beat,
                    Ok(HeartbeatResponse {
                        time: narad_base::clock::wall_ms(),
                        commit,
                        lease_ms: u32::try_from(lease_ms).unwrap_or(u32::MAX),
                        term,
                        registered,
                        wants_ends: false,
                    }),
                ),
                LivenessEffect::Refuse { beat, busy: true } => self.answer(
                    beat,
                    Err(ProposeError::Unavailable {
                        reason: "too many heartbeats wait for a quorum".into(),
                    }),
                ),
                LivenessEffect::Refuse { beat, busy: false } => self.answer(
                    beat,
                    Err(ProposeError::NotLeader {
                        leader: self.leader(),
                    }),
                ),
                LivenessEffect::StartRound { round } => {
                    let core = self.clone();
                    cold::spawn(async move { core.run_round(round).await }).detach();
                }
                LivenessEffect::HoldRound { until } => {
                    let core = self.clone();
                    cold::spawn(async move { core.hold_round(until).await }).detach();
                }
                LivenessEffect::Propose { node, command } => {
                    let core = self.clone();
                    cold::spawn(async move { core.propose_life(node, command).await }).detach();
                }
            }
        }
    }

    fn answer(&self, beat: HeartbeatId, answer: Result<HeartbeatResponse, ProposeError>) {
        if let Some(waiting) = self.failure_detector.borrow_mut().waiting.remove(&beat) {
            // The heartbeat's sender may have timed out.
            let _ = waiting.send(answer);
        }
    }

    async fn hold_round(self: &Rc<Self>, until: MonoMs) {
        glommio::timer::sleep(std::time::Duration::from_millis(until.since(mono_ms()))).await;
        self.step_failure_detector(LivenessInput::RoundDue);
    }

    /// Asks a quorum to confirm this node's leadership, and feeds the result to the liveness state
    /// machine.
    async fn run_round(self: &Rc<Self>, round: LeadershipCheckId) {
        let term = self.raft.term();
        let confirmed = self.raft.read_barrier().await;
        // If this node led in the same term before and after the round, the round belongs to that
        // term.
        let commit = match confirmed {
            Ok(_) if self.leads() && self.raft.term() == term => {
                // Raft's internal entries change no metadata, so the last applied command's index
                // covers everything that the quorum has confirmed.
                let state = self.state();
                self.step_failure_detector(LivenessInput::Applied(&state));
                Some(state.applied)
            }
            Ok(_) => None,
            Err(error) => {
                tracing::debug!(%error, "a quorum round failed");
                None
            }
        };
        self.step_failure_detector(LivenessInput::Round { round, commit });
    }

    /// Proposes a command that marks a member dead, or alive again.
    async fn propose_life(self: &Rc<Self>, node: NodeId, command: Command) {
        let end = match self.propose_as_leader(&command).await {
            Ok((index, reply)) => {
                tracing::info!(?command, %index, ?reply, "a member's life");
                let state = self.state();
                self.step_failure_detector(LivenessInput::Applied(&state));
                ProposalResult::Logged(index)
            }
            Err(error) => {
                tracing::info!(?command, %error, "a member's life");
                match error {
                    ProposeError::Unknown { .. } => {
                        // Voters whose disks hang still confirm the leader, so this warning is the
                        // only sign that nothing can be committed.
                        tracing::warn!(
                            %node,
                            "marking this member dead or alive had an unknown outcome; check that \
                             a majority of the voters run and that their disks work"
                        );
                        ProposalResult::Unknown
                    }
                    ProposeError::Unavailable { .. } | ProposeError::NotLeader { .. } => {
                        ProposalResult::NotProposed
                    }
                }
            }
        };
        self.step_failure_detector(LivenessInput::Proposed { node, end });
    }

    /// Whether this leader may propose a command. For a forced promotion, it must itself have seen
    /// the owner silent for the full timeout.
    pub(super) fn may_propose(self: &Rc<Self>, command: &Command) -> Result<(), ProposeError> {
        let Command::ForcePromote { owner, deaths, .. } = command else {
            return Ok(());
        };
        self.step_failure_detector(LivenessInput::Applied(&self.state()));
        let held = self
            .failure_detector
            .borrow()
            .machine
            .check_forced_promotion(mono_ms(), owner, *deaths);
        match held {
            Ok(()) => Ok(()),
            // The metadata state machine refuses this forced ownership change itself, with a reason
            // that the move's target acts on.
            Err(ForcedPromotionRefusal::NotDead) => Ok(()),
            Err(ForcedPromotionRefusal::NotLeading) => Err(ProposeError::NotLeader {
                leader: self.leader(),
            }),
            Err(hold @ ForcedPromotionRefusal::Wait { .. }) => Err(ProposeError::Unavailable {
                reason: hold.to_string(),
            }),
        }
    }
}
