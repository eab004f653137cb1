//! Cluster status for operators: the members with their roles and removal blockers, and the
//! rebalance plan.
//!
//! Invariants: every node answers from its applied metadata; only the leader has the heartbeat
//! reports, so other nodes forward requests that need them.

use crate::plans::{describe_drain_blockers, topic_name_of_partition};
use crate::{ControlCore, plans};
use narad_base::context::NodeContext;
use narad_base::messages::ProposeError;
use narad_core::ids::NodeId;
use narad_core::meta::{EpochEndCause, Member, MemberStatus, MetaState};
use narad_core::planner::NodeRemovalObstacle;
use narad_core::plural::count_with_noun;
use narad_wire::build_view;
use narad_wire::client::{
    LossView, LostCopyView, LostPartitionView, MemberView, MembersView, PlanView,
};
use narad_wire::error::Subcode;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::{Fact, Unreached};
use std::rc::Rc;

/// Builds a member's view from its metadata entry alone.
pub fn member_from_metadata(member: &Member) -> MemberView {
    build_view!(MemberView {
        id: member.id.0.clone(),
        addr: member.addr.clone(),
        bulk_addr: member.bulk_addr.clone(),
        http_addr: member.http_addr.clone(),
        status: match member.status {
            MemberStatus::Alive => "alive".into(),
            MemberStatus::Dead => "dead".into(),
        },
        draining: member.draining,
        shards: member.shards,
        version: member.version.clone(),
        incarnation: member.incarnation.0,
    })
}

impl ControlCore {
    /// Lists the members, through the leader if there is one, since only the leader has the
    /// heartbeat reports.
    pub(super) async fn list_cluster_members(&self) -> Result<MembersView, WireFault> {
        if self.leads() {
            return Ok(self.members_view(!self.confirmed().await));
        }
        let Some((leader, _forwarded)) = self.whom_to_ask() else {
            return Ok(self.members_view(true));
        };

        match self.fetch_members_from_peer(&leader).await {
            Ok(mut view) => {
                // This node knows these better than its last heartbeat does.
                let mut members = view.members.iter_mut();
                if let Some(own) = members.find(|member| member.id == self.id().0) {
                    own.disk_warning = self.ctx.disk_warning.clone();
                    own.disk_hung = self.ctx.disk_watch.is_hung();
                    own.suspects = self.ctx.suspects.views();
                    self.add_upgrade_report(&self.state(), self.id(), own);
                }
                Ok(view)
            }
            Err(error) => {
                tracing::debug!(%error, "the leader's view is not to be had; answering with this node's");
                Ok(self.members_view(true))
            }
        }
    }

    /// Whether a majority confirms this node's metadata: a partitioned leader still believes that
    /// it leads. Returns before the caller's request times out.
    async fn confirmed(&self) -> bool {
        self.raft.barrier(self.status_timeout() / 2).await.is_ok()
    }

    /// The id and address of a remote leader, unless too many status requests are already being
    /// forwarded. The limit stops an endless loop between two nodes that each believe the other
    /// leads.
    pub(super) fn whom_to_ask(
        &self,
    ) -> Option<((NodeId, String), tokio::sync::SemaphorePermit<'_>)> {
        if self.leads() {
            return None;
        }
        let (leader, addr) = self.leader()?;
        if leader == *self.id() {
            return None;
        }
        Some(((leader, addr), self.forwarding_permits.try_acquire().ok()?))
    }

    /// Lists the members from this node's metadata. `is_local` marks the list as unconfirmed by a
    /// leader, and possibly stale.
    fn members_view(&self, is_local: bool) -> MembersView {
        let state = self.state();
        let status = self.raft.status();
        let leader = status.leader.map(|(id, _)| id).unwrap_or_default();
        // Do not show this node as leader if no majority confirms it.
        let leader = if is_local && leader == self.id().as_str() {
            String::new()
        } else {
            leader
        };

        let is_any_draining = state.members.values().any(|member| member.draining);
        let plan = (is_any_draining && self.leads()).then(|| self.cached_or_new_plan(&state));
        let members = state
            .members
            .values()
            .map(|member| {
                let counts = state.partition_counts(&member.id);
                let to_u32 = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
                let obstacles = match member.draining {
                    true => self.node_removal_blockers(&state, &member.id, plan.as_deref()),
                    false => Vec::new(),
                };
                let mut view = self.member_view(&state, member, &obstacles);
                view.owned = to_u32(counts.owned);
                view.inbound = to_u32(counts.inbound);
                view.outbound = to_u32(counts.outbound);

                view.role = if member.id.as_str() == leader {
                    "leader"
                } else if status.membership.voters.contains_key(member.id.as_str()) {
                    "voter"
                } else if status.membership.learners.contains_key(member.id.as_str()) {
                    "learner"
                } else {
                    "none"
                }
                .to_owned();

                let describe = |obstacle| Fact::of_obstacle(&member.id, obstacle);
                view.facts = obstacles.iter().map(describe).collect();
                view.disk_warning = self.disk_warning(&state, &member.id);
                self.add_upgrade_report(&state, &member.id, &mut view);
                view.disk_hung = self.has_hung_disk(&state, &member.id);
                view.suspects = self.suspects_of(&state, &member.id);
                view.load = self
                    .heartbeat_reports
                    .borrow()
                    .node_load(&member.id, &state)
                    .map(Into::into);
                view
            })
            .collect();

        let mut view = MembersView::default();
        view.members = members;
        view.leader = leader;
        view.local = is_local;
        view.term = status.term;
        view.applied = state.applied.0;
        view
    }

    /// Why a member's disk can lose records. A node knows that of its own disk even without a
    /// leader.
    fn disk_warning(&self, state: &MetaState, node: &NodeId) -> Option<String> {
        if node == self.id() {
            return self.ctx.disk_warning.clone();
        }
        let reports = self.heartbeat_reports.borrow();
        reports.latest_report(node, state)?.disk_warning.clone()
    }

    /// Only the leader knows what others report.
    fn add_upgrade_report(&self, state: &MetaState, node: &NodeId, view: &mut MemberView) {
        let reports = self.heartbeat_reports.borrow();
        let report = match node == self.id() {
            true => Some(self.ctx.upgrade_report()),
            false => reports
                .latest_report(node, state)
                .and_then(|told| told.upgrade),
        };

        if let Some(report) = report {
            view.first_release = report.first_release.to_string();
            view.finalizes_manually = report.finalizes_manually;
        }
    }

    /// The peers that a living member routes around. Only the leader knows that of others.
    fn suspects_of(&self, state: &MetaState, node: &NodeId) -> Vec<Unreached> {
        if node == self.id() {
            return self.ctx.suspects.views();
        }

        let reports = self.heartbeat_reports.borrow();
        let report = reports
            .latest_report(node, state)
            .filter(|_| state.is_alive(node));
        report.map_or_else(Vec::new, |report| report.suspects.clone())
    }

    /// Whether a member's disk hangs. Only the leader knows that of others.
    pub(super) fn has_hung_disk(&self, state: &MetaState, node: &NodeId) -> bool {
        if node == self.id() {
            return self.ctx.disk_watch.is_hung();
        }

        self.heartbeat_reports.borrow().is_disk_hung(node, state)
    }

    fn member_view(
        &self,
        state: &MetaState,
        member: &Member,
        obstacles: &[NodeRemovalObstacle],
    ) -> MemberView {
        let report = self
            .heartbeat_reports
            .borrow()
            .latest_report(&member.id, state)
            .cloned();
        let report = report.as_ref();

        build_view!(MemberView {
            disk_free_bytes: report.map(|report| report.disk_free_bytes),
            disk_used_bytes: report.map(|report| report.disk_used_bytes),
            undispatched: report.map(|report| report.drain.undispatched),
            failed_partitions: report.map_or(0, |report| report.failed_partitions),
            held: describe_drain_blockers(obstacles).join("; "),
            ..member_from_metadata(member)
        })
    }

    /// The partition moves that the planner would start now, or if the nodes `draining` were
    /// drained.
    pub(super) async fn rebalance_plan_view(
        self: &Rc<Self>,
        draining: Vec<NodeId>,
    ) -> Result<PlanView, WireFault> {
        for node in &draining {
            require_member(&self.ctx, node, self.raft_read_barrier()).await?;
        }

        if let Some((leader, _forward_permit)) = self.whom_to_ask() {
            let response = self.fetch_rebalance_plan(&leader, &draining).await;
            return response.map_err(plans::plan_request_fault);
        }

        self.require_leadership().await?;
        if !draining.is_empty() {
            return Ok(self.drain_plan_view(&draining));
        }

        let state = self.state();
        let plan = self.rebalance_plan_for_display(&state);
        let mut view = plans::move_plan_to_view(
            &state,
            &plan,
            self.heartbeat_reports.borrow().partition_sizes(),
        );
        if plan.is_balanced() {
            for fact in self.skew_facts(state).await {
                view.add(fact);
            }
        }
        Ok(view)
    }

    /// Checks leadership twice: to fail fast, and because the barrier may have gone through a new
    /// leader.
    pub(super) async fn require_leadership(&self) -> Result<(), WireFault> {
        match self.leads() && self.confirmed().await && self.leads() {
            true => Ok(()),
            false => Err(plans::no_leader_fault()),
        }
    }

    /// Previews the data that forgetting `node` would lose. Forwarded to the leader, which has the
    /// node's last report.
    pub(super) async fn preview_forget_data_loss(
        self: &Rc<Self>,
        node: NodeId,
    ) -> Result<LossView, WireFault> {
        if let Some((leader, _forward_permit)) = self.whom_to_ask() {
            let response = self.fetch_data_loss_preview(&leader, &node).await;
            return response.map_err(narad_wire::error::WireError::into_fault);
        }

        require_member(&self.ctx, &node, self.raft_read_barrier()).await?;
        let state = self.state();
        let reports = self.heartbeat_reports.borrow();
        let report = reports.latest_report(&node, &state);
        let to_u32 = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);

        let partitions =
            state
                .partitions_owned_by(&node)
                .map(|(key, assignment)| LostPartitionView {
                    topic: topic_name_of_partition(&state, key),
                    partition: key.partition.0,
                    epoch: assignment.epoch.0,
                    bytes: reports.partition_sizes().get(&key).copied(),
                    target: assignment
                        .target
                        .as_ref()
                        .map_or_else(String::new, |target| target.node.0.clone()),
                });
        let partitions: Vec<LostPartitionView> = partitions.collect();

        let counts = state.partition_counts(&node);
        Ok(LossView {
            copies: lost_copies(&state, &node),
            deaths: state.members.get(&node).map_or(0, |member| member.deaths.0),
            notes: loss_notes(&state, &node, &partitions),
            partitions,
            inbound: to_u32(counts.inbound),
            undispatched: report.map_or(0, |report| report.drain.undispatched),
            told: report.is_some(),
        })
    }
}

/// Fails if `node` is not a member. A removal is final, but an unknown id is rechecked after
/// `barrier`, since a node that has just started or was partitioned may have stale metadata.
/// `barrier` is awaited only in that case.
pub async fn require_member(
    ctx: &NodeContext,
    node: &NodeId,
    barrier: impl Future<Output = Result<impl Sized, ProposeError>>,
) -> Result<(), WireFault> {
    let mentions =
        |state: &MetaState| state.members.contains_key(node) || state.removed.contains_key(node);
    if !mentions(&ctx.applied_metadata()) {
        barrier.await.map_err(not_current)?;
    }
    let state = ctx.applied_metadata();
    if state.members.contains_key(node) {
        return Ok(());
    }
    Err(no_member(&state, node))
}

/// The error that explains why `node` is not a member. `state` must be current.
fn no_member(state: &MetaState, node: &NodeId) -> WireFault {
    let fault = |text: String| WireFault::new(ErrorCode::NotMember, text);
    if state.forgotten.contains(node) {
        return fault(format!("{node} was given up while it was dead (narad cluster forget)"))
            .detail(Subcode::MemberForgotten)
            .hint(
                "what only its disk holds is handed over by starting it once more, or by narad salvage; \
                 do not empty the disk before that",
            );
    }
    if state.removed.contains_key(node) {
        return fault(format!("{node} has left the cluster already"))
            .detail(Subcode::MemberRemoved)
            .hint("it can be switched off; its id is not used again");
    }
    fault(format!("there is no member {node}")).hint("see narad cluster members for the ids")
}

/// The error for an unknown member id while this node's metadata may be stale.
fn not_current(why: ProposeError) -> WireFault {
    let text = format!("this node cannot tell who the members are now: {why}");
    WireFault::new(ErrorCode::Unavailable, text)
        .hint("ask another node, or try again in a moment")
        .retry_after_ms(100)
}

/// The leftover copies of moved partitions that the metadata still lists on the node's disk.
fn lost_copies(state: &MetaState, node: &NodeId) -> Vec<LostCopyView> {
    let mut copies = Vec::new();
    for (key, assignment) in state.assignments() {
        for ended in assignment.ended.iter().filter(|ended| ended.owner == *node) {
            let (end, from) = match ended.end {
                EpochEndCause::Completed { captured_end } => ("completed", captured_end.0),
                EpochEndCause::Promoted { told_hwm } => ("promoted", told_hwm.0),
                EpochEndCause::Forgotten => ("forgotten", 0),
            };
            copies.push(LostCopyView {
                topic: topic_name_of_partition(state, key),
                partition: key.partition.0,
                epoch: ended.epoch.0,
                end: end.to_owned(),
                from,
            });
        }
    }
    copies
}

/// Warnings for an operator who is about to forget a node.
fn loss_notes(state: &MetaState, node: &NodeId, lost: &[LostPartitionView]) -> Vec<String> {
    let mut notes = Vec::new();
    if state.is_alive(node) {
        notes.push(format!(
            "{node} is alive: decommission it instead, which loses nothing"
        ));
    }

    let moving_count = lost
        .iter()
        .filter(|partition| !partition.target.is_empty())
        .count();
    if moving_count > 0 {
        notes.push(format!(
            "{} moving: where the copy is complete its target takes over by \
             itself after a while (narad cluster moves shows it); otherwise its target salvages the unfinished \
             jobs that it has copied, which run twice if the disk of {node} is salvaged too", count_with_noun(moving_count, "of its partitions was", "of its partitions were")));
    }

    if !lost.is_empty()
        && !state
            .members
            .keys()
            .any(|id| id != node && state.can_receive_partitions(id))
    {
        notes.push("no other member can take its partitions: start a node first".to_owned());
    }

    notes.extend(explain_unassignable_partitions(state, node));
    notes
}

/// Explains why `node` cannot be forgotten when no member may inherit one of its partitions, and
/// what to do about it.
pub fn explain_unassignable_partitions(state: &MetaState, node: &NodeId) -> Option<String> {
    let keys = state.partitions_without_next_owner(node);
    let first = keys.first()?;
    let more = match keys.len() {
        1 => String::new(),
        n => format!(" and {} more", n - 1),
    };
    Some(format!(
        "every other member that takes partitions keeps an old copy of {}/{}{more}, which it can hand over to \
         a new owner only: start one more node, or cancel a decommission, and give {node} up then",
        topic_name_of_partition(state, *first),
        first.partition
    ))
}
