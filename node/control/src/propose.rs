//! Sends this node's Raft proposals and read barriers to the leader, with retries.
//!
//! Invariants: a command is sent again only while it certainly was not proposed, or if applying it
//! twice is harmless; every other failure is reported as "unknown"; a successful command is applied
//! on this node before the call returns.

use crate::ControlCore;
use crate::machine::{decode_proposal_reply, encode_raft_command};
use futures::future::{Either, select};
use narad_base::clock::mono_ms;
use narad_base::limits;
use narad_base::messages::{ProposeError, ProposeResult};
use narad_core::backoff::Doubling;
use narad_core::ids::{NodeId, RaftIndex};
use narad_core::meta::{Command, Reply};
use narad_core::planner::{self, PlacementVerdict};
use narad_raft::{BarrierError, ProposeError as RaftProposeError};
use narad_wire::error::{ErrorCode, WireError};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Why one attempt to propose a command failed.
enum Attempt {
    /// The command was certainly not proposed to Raft, so a retry is safe.
    NotProposed {
        reason: String,
        /// The current leader, if the response named one.
        leader: Option<(NodeId, String)>,
    },
    /// The command may have been proposed to Raft, so its outcome is unknown.
    Unknown(String),
}

/// Exponential backoff between attempts, with an overall deadline.
pub(super) struct RetryBackoff {
    until: Instant,
    failures: u32,
}

impl RetryBackoff {
    pub(super) fn with_timeout_ms(ms: u64) -> Self {
        Self {
            until: Instant::now() + Duration::from_millis(ms),
            failures: 0,
        }
    }

    /// Waits before the next attempt. Returns `false` once the deadline is reached.
    pub(super) async fn wait_before_retry(&mut self) -> bool {
        self.failures += 1;
        let backoff = Doubling::from_ms(limits::RETRY_BACKOFF_MIN_MS, limits::RETRY_BACKOFF_MAX_MS);
        let pause = backoff.wait(self.failures);
        if Instant::now() + pause >= self.until {
            return false;
        }

        glommio::timer::sleep(pause).await;
        true
    }
}

impl ControlCore {
    /// Proposes a command through the current leader, and waits until this node has applied it.
    pub(super) async fn propose_via_leader(self: &Rc<Self>, command: Command) -> ProposeResult {
        let state = self.state();
        if let Err(refusal) = state.check_not_held_back(&command) {
            return Ok((state.applied, Reply::Refused { refusal }));
        }
        drop(state);

        let mut retry = RetryBackoff::with_timeout_ms(limits::PROPOSAL_GIVE_UP_MS);
        let mut hint = None;
        let mut may_be_proposed = false;

        loop {
            let attempt = pin!(self.attempt(&command, hint.take()));
            let outcome = match command.is_repeatable() {
                // A silent leader would keep the call for much longer than an election takes.
                true => match select(attempt, self.raft.until_another_leads()).await {
                    Either::Left((outcome, _)) => outcome,
                    Either::Right(_) => Err(Attempt::Unknown("the leader has changed".into())),
                },
                false => attempt.await,
            };

            match outcome {
                Ok((index, reply)) => {
                    return self.applied_here(index).await.map(|()| (index, reply));
                }
                Err(Attempt::Unknown(reason)) => {
                    may_be_proposed = true;
                    if !command.is_repeatable() || !retry.wait_before_retry().await {
                        return Err(ProposeError::Unknown { reason });
                    }
                    tracing::info!(?command, reason, "a proposal is repeated");
                }
                Err(Attempt::NotProposed { reason, leader }) => {
                    hint = leader;
                    if !retry.wait_before_retry().await {
                        return Err(match may_be_proposed {
                            true => ProposeError::Unknown { reason },
                            false => ProposeError::Unavailable { reason },
                        });
                    }
                }
            }
        }
    }

    /// Proposes once: here if this node leads, or else at the leader that `hint` or Raft names.
    async fn attempt(
        self: &Rc<Self>,
        command: &Command,
        hint: Option<(NodeId, String)>,
    ) -> Result<(RaftIndex, Reply), Attempt> {
        if self.leads() {
            return match self.propose_as_leader(command).await {
                Ok(outcome) => Ok(outcome),
                Err(ProposeError::NotLeader { leader }) => Err(Attempt::NotProposed {
                    reason: "leadership has just changed".into(),
                    leader,
                }),
                Err(ProposeError::Unavailable { reason }) => Err(Attempt::NotProposed {
                    reason,
                    leader: None,
                }),
                Err(ProposeError::Unknown { reason }) => Err(Attempt::Unknown(reason)),
            };
        }

        let Some((leader, addr)) = hint
            .or_else(|| self.leader())
            .filter(|(id, _)| id != self.id())
        else {
            return Err(Attempt::NotProposed {
                reason: "no leader is known; a majority of the voters must run".into(),
                leader: None,
            });
        };

        self.send_proposal_to_leader(&leader, &addr, command)
            .await
            .map_err(|error| self.classify(&leader, &addr, error))
    }

    /// Classifies a failed call: the command was certainly not proposed, or the outcome is unknown.
    fn classify(&self, leader: &NodeId, addr: &str, error: WireError) -> Attempt {
        let is_not_proposed = match &error {
            WireError::Connect { .. } => true,
            WireError::Fault(fault) => match fault.code {
                // The leader returns these errors before it proposes anything.
                ErrorCode::NotLeader
                | ErrorCode::Unavailable
                | ErrorCode::Busy
                | ErrorCode::ShuttingDown
                | ErrorCode::NotMember
                | ErrorCode::Invalid
                | ErrorCode::TooLarge
                | ErrorCode::Unsupported => true,
                _ => false,
            },
            WireError::Timeout { .. }
            | WireError::Disconnected { .. }
            | WireError::Protocol { .. } => false,
        };

        let reason = format!("the leader {leader} at {addr}: {error}");
        if !is_not_proposed {
            return Attempt::Unknown(reason);
        }

        let leader_addr = error.fault().map_or("", |fault| fault.node.as_str());
        Attempt::NotProposed {
            reason,
            leader: self.member_at_address(leader_addr),
        }
    }

    /// The member that is reached at `addr`.
    pub(super) fn member_at_address(&self, addr: &str) -> Option<(NodeId, String)> {
        let state = self.state();
        let member = state.member_at_address(addr)?;
        Some((member.id.clone(), member.addr.clone()))
    }

    /// Proposes a command to the local Raft instance. Fails if this node is not the leader.
    pub(super) async fn propose_as_leader(self: &Rc<Self>, command: &Command) -> ProposeResult {
        let (_versions_guard, refusal) = self.guard_way_back(command).await?;
        if let Some(refusal) = refusal {
            return Ok((self.state().applied, Reply::Refused { refusal }));
        }

        self.may_propose(command)?;
        let replacement = match self.judge_placement(command).await {
            PlacementVerdict::Propose => None,
            PlacementVerdict::ProposeInstead(replacement) => Some(*replacement),
            PlacementVerdict::Refuse(refusal) => {
                return Ok((self.state().applied, Reply::Refused { refusal }));
            }
            PlacementVerdict::AllDisksHang => {
                return Err(ProposeError::Unavailable {
                    reason: "the disk of every node that takes partitions hangs".into(),
                });
            }
        };

        self.update_disk_usage(command);
        match self
            .raft
            .propose(encode_raft_command(replacement.as_ref().unwrap_or(command)))
            .await
        {
            Ok((index, answer)) => {
                let reply = decode_proposal_reply(&answer)
                    .map_err(|reason| ProposeError::Unknown { reason })?;
                Ok((RaftIndex(index), reply))
            }
            Err(RaftProposeError::NotLeader { leader }) => Err(ProposeError::NotLeader {
                leader: leader.map(|(id, addr)| {
                    let addr = self.addr_of(&id, &addr);
                    (NodeId(id), addr)
                }),
            }),
            Err(error @ (RaftProposeError::TooLarge(_) | RaftProposeError::NoRoom(_))) => {
                Err(ProposeError::Unavailable {
                    reason: error.to_string(),
                })
            }
            Err(RaftProposeError::Unknown(reason)) => Err(ProposeError::Unknown { reason }),
            Err(RaftProposeError::Fatal(reason)) => {
                self.fail(crate::FatalControlError::Stopped(reason.clone()));
                Err(ProposeError::Unknown { reason })
            }
        }
    }

    /// Judges by the nodes' heartbeats where a command may put partitions.
    async fn judge_placement(&self, command: &Command) -> PlacementVerdict {
        if !planner::places_partitions(command) {
            return PlacementVerdict::Propose;
        }

        // The planner chooses only among nodes that have reported.
        if !matches!(command, Command::SetTarget { manual: false, .. }) {
            self.wait_for_first_reports().await;
        }

        let state = self.state();
        let disks = self.disk_usage();
        planner::judge_placement(&state, disks.as_reported_usage(), command)
    }

    /// Waits for the heartbeats that are due after an election or a member's start. Until then, a
    /// disk that cannot store looks like any other.
    async fn wait_for_first_reports(&self) {
        let heartbeats_ms = self.ctx.config.timings.heartbeat_ms * limits::FIRST_REPORT_HEARTBEATS;
        let due_ms = heartbeats_ms.min(limits::FIRST_REPORT_WAIT_MAX_MS);
        let until = mono_ms().plus_ms(due_ms);

        let is_any_due = || {
            let state = self.state();
            state.members.keys().any(|id| {
                let silent_ms = self.failure_detector.borrow().silent_ms(mono_ms(), id);

                state.can_receive_partitions(id)
                    && self
                        .heartbeat_reports
                        .borrow()
                        .latest_report(id, &state)
                        .is_none()
                    && silent_ms.is_some_and(|silent_ms| silent_ms < due_ms)
            })
        };
        while is_any_due() && mono_ms() < until {
            glommio::timer::sleep(Duration::from_millis(limits::RETRY_BACKOFF_MIN_MS)).await;
        }
    }

    async fn applied_here(&self, index: RaftIndex) -> Result<(), ProposeError> {
        let limit = Duration::from_millis(limits::RAFT_APPLY_TIMEOUT_MS);
        match self.raft.wait_applied(index.0, limit).await {
            Ok(_) => Ok(()),
            Err(error) => Err(ProposeError::Unknown {
                reason: format!("it took effect, but this node has not applied it yet: {error}"),
            }),
        }
    }

    /// A barrier through the leader: everything committed before the call is applied here.
    pub(super) async fn raft_read_barrier(&self) -> Result<RaftIndex, ProposeError> {
        let limit = Duration::from_millis(limits::READ_BARRIER_GIVE_UP_MS);
        match self.raft.barrier(limit).await {
            Ok(index) => Ok(RaftIndex(index)),
            Err(error) => Err(self.map_barrier_error(error)),
        }
    }

    /// Returns Raft's read index for a linearizable read. This node must be the leader.
    pub(super) async fn read_index_as_leader(&self) -> Result<RaftIndex, ProposeError> {
        match self.raft.leader_read_index().await {
            Ok(index) => Ok(RaftIndex(index)),
            Err(error) => Err(self.map_barrier_error(error)),
        }
    }

    /// Converts a failed read barrier into the caller's error. A barrier changes nothing, so its
    /// outcome is never "unknown".
    pub(super) fn map_barrier_error(&self, error: BarrierError) -> ProposeError {
        match error {
            BarrierError::NotLeader { leader } => ProposeError::NotLeader {
                leader: leader.map(|(id, addr)| {
                    let addr = self.addr_of(&id, &addr);
                    (NodeId(id), addr)
                }),
            },
            BarrierError::Stopped(reason) => {
                self.fail(crate::FatalControlError::Stopped(reason.clone()));
                ProposeError::Unavailable { reason }
            }
            error @ (BarrierError::Unconfirmed(_) | BarrierError::NotApplied { .. }) => {
                ProposeError::Unavailable {
                    reason: error.to_string(),
                }
            }
        }
    }
}
