//! The calls for upgrades and reboots: whether a node may stop, and finalising.

use super::Api;
use futures::future::join_all;
use narad_base::faults::refusal::applied_index_or_fault;
use narad_control::views::member_from_metadata;
use narad_core::access::Operation;
use narad_core::features::Feature;
use narad_core::ids::NodeId;
use narad_core::meta::{Command, MetaState, Refusal, Reply};
use narad_core::release::Release;
use narad_core::stopping::{StopProbe, obstacle_to_finalizing};
use narad_wire::client::{
    CanStopView, MemberView, MembersView, check_certificates, probe_before_stop,
};
use narad_wire::convert::trouble_of;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::runtime::Glommio;

impl Api {
    /// Whether a member may be stopped now.
    pub(crate) async fn can_stop(&self, id: &NodeId) -> Result<CanStopView, WireFault> {
        let mut view = self.list_cluster_members().await?;
        check_certificates(&Glommio, self.ctx().security.tls.as_deref(), &mut view).await;

        let probes = view.members.iter().map(|member| self.probe(member));
        CanStopView::judge(id.as_str(), &view, join_all(probes).await)
    }

    async fn probe(&self, member: &MemberView) -> Option<StopProbe> {
        let ctx = self.ctx();
        let id = NodeId(member.id.clone());

        if id == ctx.id {
            return Some(StopProbe {
                trouble: trouble_of(ctx.condition()),
                is_cut_off: ctx.is_cut_off(),
                is_backing_up: ctx.is_backing_up(),
            });
        }
        let connecting = self.shard().pool.connect(&id, &member.addr);
        probe_before_stop(&Glommio, member, connecting).await
    }

    /// Says in a list of members how far the formats are finalised. The leader may know of a
    /// finalisation that this node has not applied yet.
    pub(super) fn add_upgrade_state(&self, view: &mut MembersView) {
        let applied = self.ctx().applied_metadata().oldest_allowed_release();
        let oldest = applied.max(Release::of_version(&view.oldest_release));

        view.oldest_release = oldest.to_string();
        view.awaits_finalization = Feature::names_awaiting_finalization(oldest)
            .map(Into::into)
            .collect();
    }

    /// Finalises the upgrade to the members' release, and returns that.
    pub(crate) async fn finalize_upgrade(&self) -> Result<Release, WireFault> {
        let _permit = self.enter(Operation::Order, "").await?;
        self.ctx().raft_read_barrier().await?;

        let state = self.ctx().applied_metadata();
        let release = state.newest_release().unwrap_or_else(Release::current);
        if state.oldest_release != Some(release) {
            self.finalize(release).await?;
        }
        Ok(release)
    }

    /// Finalises the upgrade if a caller's command uses a feature that waits for that. Returns the
    /// command's refusal instead, if it would get one.
    pub(super) async fn finalize_for(
        &self,
        command: &Command,
    ) -> Result<Option<Refusal>, WireFault> {
        let ctx = self.ctx();
        let needed = || ctx.applied_metadata().finalization_needed_for(command);
        if needed().is_none() {
            return Ok(None);
        }

        ctx.raft_read_barrier().await?;
        let Some(release) = needed() else {
            return Ok(None);
        };
        if !ctx.config.finalizes_on_use {
            let message = format!("this waits until the upgrade to {release} is finalised");
            return Err(WireFault::new(ErrorCode::Unsupported, message)
                .hint("an administrator can run: narad cluster finalize-upgrade"));
        }

        let counted = self.with_partition_quota(command.clone());
        let state = ctx.applied_metadata();
        match state.try_request(&[counted]) {
            Ok(()) => self.finalize(release).await.map(|()| None),
            Err(refusal) => Ok(Some(refusal)),
        }
    }

    async fn finalize(&self, release: Release) -> Result<(), WireFault> {
        // The leader checks this too, but its refusal says more than a failed probe does.
        let state = self.ctx().applied_metadata();
        let reply = match state.check_can_finalize(release) {
            Ok(()) => {
                self.require_all_members_running(&state, release).await?;
                self.propose_audited(Command::Finalize { release }).await?
            }
            Err(refusal) => Reply::Refused { refusal },
        };

        let hint = "upgrade and start every member first; narad cluster members shows the versions";
        applied_index_or_fault(reply).map_err(|fault| fault.hint(hint))?;
        Ok(())
    }

    /// A node that has crashed counts as alive for some seconds, just when it may have to go back.
    async fn require_all_members_running(
        &self,
        state: &MetaState,
        release: Release,
    ) -> Result<(), WireFault> {
        let probes = state.members.values().map(async |member| {
            let probe = self.probe(&member_from_metadata(member)).await;
            obstacle_to_finalizing(member.id.as_str(), probe)
        });
        let obstacles = join_all(probes).await.into_iter().flatten();
        let reasons = Vec::from_iter(obstacles.map(|obstacle| obstacle.to_string()));
        if reasons.is_empty() {
            return Ok(());
        }

        let reasons = reasons.join("; ");
        let message = format!("the upgrade to {release} cannot be finalised now: {reasons}");
        Err(WireFault::new(ErrorCode::Unavailable, message)
            .hint("nothing was changed; try again once every member runs"))
    }
}
