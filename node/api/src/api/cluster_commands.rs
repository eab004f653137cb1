//! Operator commands for the cluster, and their status views. Manual moves are in [`super::moves`].

use super::Api;
use narad_base::faults::refusal;
use narad_base::messages::ControlPlaneRequest;
use narad_control::pacing::UNLIMITED_COPY_RATE;
use narad_control::views;
use narad_core::access::Operation;
use narad_core::ids::{DeathGeneration, MoveId, NodeId, WallMs};
use narad_core::meta::{Command, Refusal, Reply};
use narad_wire::client::{EvenOutView, LossView, MembersView, PlanView};
use narad_wire::error::WireFault;
use std::sync::atomic::Ordering;

/// The rate limit on partition copies: bytes/s (0: no fixed limit) and whether it is adaptive.
pub(crate) type CopyRateLimit = (u64, bool);

impl Api {
    pub(crate) async fn list_cluster_members(&self) -> Result<MembersView, WireFault> {
        let _permit = self.enter(Operation::Look, "").await?;
        let request = |answer| ControlPlaneRequest::Members { answer };
        let mut view = self.ctx().control.send_and_await_reply(request).await??;

        // Without a leader nobody is marked dead, and an idle node makes no calls that could fail.
        // So it has to probe, or it would list its lost peers as healthy for ever.
        if view.local {
            self.shard().pool.probe_all_peers().await;

            for member in &mut view.members {
                if member.id == self.ctx().id.0 {
                    member.suspects = self.ctx().suspects.views();
                } else {
                    // What a former leader has heard from its peers is out of date.
                    member.suspects.clear();
                }
            }
        }

        view.judge_health();
        self.add_upgrade_state(&mut view);

        let cluster = self.ctx().known_cluster_id();
        view.cluster = cluster.map_or_else(String::new, |id| format!("{:016x}", id.0));
        view.answered_by = self.ctx().id.to_string();
        view.user = self.caller.who.user().unwrap_or_default().into();

        Ok(self.redact_members(view))
    }

    /// What the planner would do now, or if `draining` were draining.
    pub(crate) async fn preview_rebalance_plan(
        &self,
        draining: Vec<NodeId>,
    ) -> Result<PlanView, WireFault> {
        let _permit = self.enter(Operation::Look, "").await?;

        let request = |answer| ControlPlaneRequest::Plan { draining, answer };
        Ok(self.redact_plan(self.ctx().control.send_and_await_reply(request).await??))
    }

    /// The moves that would even out the nodes' load.
    pub(crate) async fn plan_even_out(&self, has_begun: bool) -> Result<EvenOutView, WireFault> {
        let _permit = self.enter(Operation::Look, "").await?;

        let request = |answer| ControlPlaneRequest::PlanEvenOut { has_begun, answer };
        Ok(self.redact_even_out(self.ctx().control.send_and_await_reply(request).await??))
    }

    /// The rebalancing plan to show when a decommission is started or cancelled.
    pub(crate) async fn decommission_plan(
        &self,
        ids: &[NodeId],
        draining: bool,
    ) -> Result<PlanView, WireFault> {
        if draining {
            return self.preview_rebalance_plan(ids.to_vec()).await;
        }

        let plan = self.preview_rebalance_plan(Vec::new()).await?;
        self.all_known(ids).await?;
        Ok(plan)
    }

    async fn all_known(&self, ids: &[NodeId]) -> Result<(), WireFault> {
        for id in ids {
            self.known(id).await?;
        }
        Ok(())
    }

    async fn known(&self, id: &NodeId) -> Result<(), WireFault> {
        views::require_member(self.ctx(), id, self.ctx().raft_read_barrier()).await
    }

    /// Starts or cancels the decommission of all these nodes, or of none.
    pub(crate) async fn set_draining(
        &self,
        ids: &[NodeId],
        draining: bool,
    ) -> Result<(), WireFault> {
        let _permit = self.enter(Operation::Order, "").await?;
        self.all_known(ids).await?;

        let command = if let [id] = ids {
            Command::SetDraining {
                id: id.clone(),
                draining,
            }
        } else {
            Command::SetDrainingTogether {
                ids: ids.to_vec(),
                draining,
            }
        };

        if let Err(fault) = refusal::applied_index_or_fault(self.propose(command).await?) {
            // A node may have left meanwhile, which callers count as done.
            self.all_known(ids).await?;
            return Err(fault);
        }
        Ok(())
    }

    /// Reads the rate limit on partition copies, after setting it if one is given.
    pub(crate) async fn get_or_set_copy_rate(
        &self,
        set: Option<CopyRateLimit>,
    ) -> Result<CopyRateLimit, WireFault> {
        let _permit = self
            .enter(set.map_or(Operation::Look, |_| Operation::Order), "")
            .await?;
        if let Some(limit) = set {
            let bytes_per_s = match limit {
                (_, true) => None,
                (0, false) => Some(UNLIMITED_COPY_RATE),
                (rate, false) => Some(rate),
            };
            self.change(Command::SetThrottle { bytes_per_s }).await?;
        }
        Ok(match self.ctx().applied_metadata().throttle_bytes_per_s {
            None => (0, true),
            Some(UNLIMITED_COPY_RATE) => (0, false),
            Some(rate) => (rate, false),
        })
    }

    /// Moves with higher ids have begun under the present rate limit.
    pub(crate) fn copy_rate_since(&self) -> MoveId {
        MoveId(self.ctx().pace.setting_since.load(Ordering::Relaxed))
    }

    /// Whether rebalancing is paused, after setting that if it is given.
    pub(crate) async fn get_or_set_rebalance_pause(
        &self,
        set: Option<bool>,
    ) -> Result<bool, WireFault> {
        let _permit = self
            .enter(set.map_or(Operation::Look, |_| Operation::Order), "")
            .await?;
        if let Some(paused) = set {
            self.change(Command::SetRebalancePaused { paused }).await?;
        }
        Ok(self.ctx().applied_metadata().rebalance_paused)
    }

    /// The data that would be lost by forgetting a dead node, according to the leader.
    pub(crate) async fn preview_forget_node(&self, id: &NodeId) -> Result<LossView, WireFault> {
        let _permit = self.enter(Operation::Look, "").await?;
        Ok(self.redact_loss_report(self.ask_loss(id.clone()).await?))
    }

    async fn ask_loss(&self, node: NodeId) -> Result<LossView, WireFault> {
        let partition_count = self.ctx().applied_metadata().partition_counts(&node).owned;
        self.reserve_list_items(partition_count).await;

        let request = |answer| ControlPlaneRequest::Loss { node, answer };
        self.ctx().control.send_and_await_reply(request).await?
    }

    /// Forgets a dead node permanently. With `deaths`, only if the node has not been alive since
    /// that loss report.
    pub(crate) async fn forget_node(
        &self,
        id: &NodeId,
        deaths: Option<u64>,
    ) -> Result<LossView, WireFault> {
        let _permit = self.enter(Operation::Order, "").await?;
        let loss = self.ask_loss(id.clone()).await?;
        self.ctx().raft_read_barrier().await?;

        let command = Command::ForgetMember {
            id: id.clone(),
            deaths: DeathGeneration(deaths.unwrap_or(loss.deaths)),
            // The leader knows the disks.
            full: Vec::new(),
            keeps_points: self.ctx().applied_metadata().should_keep_salvage_points(id),
        };
        let Reply::Refused { refusal } = self.propose(command).await? else {
            return Ok(loss);
        };

        let fault = refusal::refusal_to_wire_fault(&refusal);
        Err(match refusal {
            // The usual advice for an old copy is to wait, which does not help here.
            Refusal::TargetHoldsOldCopy => {
                match views::explain_unassignable_partitions(&self.ctx().applied_metadata(), id) {
                    Some(message) => {
                        WireFault { message, ..fault }.hint("see narad cluster forget ID --dry-run")
                    }
                    None => fault.hint("try again: it has changed since"),
                }
            }
            Refusal::WrongStatus => {
                let message = format!("{id} is alive, and only a dead node can be given up");
                WireFault { message, ..fault }.hint("decommission it instead, which loses nothing")
            }
            Refusal::OtherDeath => {
                let message =
                    format!("{id} was heard since its loss was listed: nothing was changed");
                WireFault { message, ..fault }
                    .hint("list what would be lost now: narad cluster forget ID --dry-run")
            }
            _ => fault,
        })
    }

    /// Trusts this node's wall clock again after a jump, and returns its time.
    pub(crate) async fn trust_clock_after_jump(&self) -> Result<WallMs, WireFault> {
        let _permit = self.enter(Operation::Order, "").await?;
        self.audit(serde_json::json!({ "command": "confirm_clock" }));
        self.ctx()
            .clock
            .set_trusted_boot_time(narad_base::clock::boot_time());
        Ok(narad_base::clock::wall_ms())
    }
}
