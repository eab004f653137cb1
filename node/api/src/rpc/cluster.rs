//! RPC handlers for cluster status and operator commands.

use crate::api::Api;
use narad_base::faults::{self, parse_node_id};
use narad_base::methods::RpcResult;
use narad_core::defaults::MEMBERS_MAX;
use narad_core::ids::NodeId;
use narad_schema::client_capnp::node;
use narad_wire::client::PlanView;
use narad_wire::convert::{write_even_out, write_loss};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::write_fields;

pub(super) async fn members(
    api: &Api,
    params: node::MembersParams,
    results: &mut node::MembersResults,
) -> RpcResult {
    let view = match params.get()?.get_local() {
        true => api.local_member_list().await?,
        false => api.list_cluster_members().await?,
    };
    write_fields!(results.get(), view; members[member], leader, term, applied, local,
        oldest_release, awaits_finalization[], cluster, answered_by, user);
    Ok(())
}

pub(super) async fn moves(
    api: &Api,
    _: node::MovesParams,
    results: &mut node::MovesResults,
) -> RpcResult {
    let view = api.list_partition_moves().await?;
    write_fields!(results.get(), view; moves[move], finished[move]);
    Ok(())
}

pub(super) async fn plan(
    api: &Api,
    _: node::PlanParams,
    results: &mut node::PlanResults,
) -> RpcResult {
    let plan = api.preview_rebalance_plan(Vec::new()).await?;
    write_fields!(results.get(), plan; steps[plan_step], later[plan_step], notes[], total_steps, total_bytes, facts[fact]);
    Ok(())
}

pub(super) async fn plan_even_out(
    api: &Api,
    params: node::PlanEvenOutParams,
    results: &mut node::PlanEvenOutResults,
) -> RpcResult {
    let plan = api.plan_even_out(params.get()?.get_has_begun()).await?;
    write_even_out(results.get().init_plan(), &plan);
    Ok(())
}

pub(super) async fn move_to(
    api: &Api,
    params: node::MoveToParams,
    results: &mut node::MoveToResults,
) -> RpcResult {
    let params = params.get()?;
    let topic = params.get_topic()?.to_str()?;
    let to = parse_node_id(params.get_to()?.to_str()?)?;
    let id = api
        .move_partition(topic, params.get_partition(), to)
        .await?;
    results.get().set_move_id(id.0);
    Ok(())
}

pub(super) async fn cancel_move(
    api: &Api,
    params: node::CancelMoveParams,
    _: &mut node::CancelMoveResults,
) -> RpcResult {
    let params = params.get()?;
    let topic = params.get_topic()?.to_str()?;
    api.cancel_move(topic, params.get_partition()).await
}

pub(super) async fn decommission(
    api: &Api,
    params: node::DecommissionParams,
    results: &mut node::DecommissionResults,
) -> RpcResult {
    let params = params.get()?;
    let id = parse_node_id(params.get_node()?.to_str()?)?;

    let plan = decommission_all(api, &[id], params.get_cancel(), params.get_dry_run()).await?;
    write_fields!(results.get(), plan; steps[plan_step], later[plan_step], notes[], blocked[], total_steps, total_bytes, facts[fact]);
    Ok(())
}

pub(super) async fn decommission_nodes(
    api: &Api,
    params: node::DecommissionNodesParams,
    results: &mut node::DecommissionNodesResults,
) -> RpcResult {
    let params = params.get()?;
    let nodes = params.get_nodes()?;
    if !(1..=MEMBERS_MAX).contains(&(nodes.len() as usize)) {
        let message = format!("a decommission takes 1 to {MEMBERS_MAX} nodes");
        return Err(WireFault::new(ErrorCode::Invalid, message)
            .hint("see narad cluster members for the ids"));
    }

    let mut ids = Vec::new();
    for node in nodes {
        let id = parse_node_id(node?.to_str()?)?;
        if !ids.contains(&id) {
            ids.push(id);
        }
    }

    let plan = decommission_all(api, &ids, params.get_cancel(), params.get_dry_run()).await?;
    write_fields!(results.get(), plan; steps[plan_step], later[plan_step], notes[], blocked[], total_steps, total_bytes, facts[fact]);
    Ok(())
}

async fn decommission_all(
    api: &Api,
    ids: &[NodeId],
    cancel: bool,
    dry_run: bool,
) -> Result<PlanView, WireFault> {
    if !dry_run {
        api.set_draining(ids, !cancel).await?;
    }

    match api.decommission_plan(ids, !cancel).await {
        // The command has taken effect, so the call must not report a failure.
        Err(fault) if !dry_run => Ok(PlanView::of_remark(format!(
            "done; the plan cannot be shown now: {fault}"
        ))),
        plan => plan,
    }
}

pub(super) async fn throttle(
    api: &Api,
    params: node::ThrottleParams,
    results: &mut node::ThrottleResults,
) -> RpcResult {
    let params = params.get()?;
    let limit = (params.get_bytes_per_s(), params.get_adaptive());
    if params.get_set() && matches!(limit, (1.., true)) {
        return Err(faults::invalid(
            "a throttle must be either a fixed rate or adaptive",
            "with adaptive, set bytesPerS to 0",
        ));
    }
    let (bytes_per_s, adaptive) = api
        .get_or_set_copy_rate(params.get_set().then_some(limit))
        .await?;
    results.get().set_bytes_per_s(bytes_per_s);
    results.get().set_adaptive(adaptive);
    results.get().set_since_move_id(api.copy_rate_since().0);
    Ok(())
}

pub(super) async fn pause(
    api: &Api,
    params: node::PauseRebalanceParams,
    results: &mut node::PauseRebalanceResults,
) -> RpcResult {
    let params = params.get()?;
    let set = params.get_set().then(|| params.get_paused());
    let paused = api.get_or_set_rebalance_pause(set).await?;
    results.get().set_paused(paused);
    Ok(())
}

pub(super) async fn forget(
    api: &Api,
    params: node::ForgetParams,
    results: &mut node::ForgetResults,
) -> RpcResult {
    let params = params.get()?;
    let id = parse_node_id(params.get_node()?.to_str()?)?;
    let deaths = Some(params.get_deaths()).filter(|deaths| *deaths != 0);
    let loss = match params.get_accept_loss() {
        true => api.forget_node(&id, deaths).await?,
        false => api.preview_forget_node(&id).await?,
    };
    results.get().set_done(params.get_accept_loss());
    write_loss(results.get().init_loss(), &loss);
    Ok(())
}

pub(super) async fn confirm_clock(
    api: &Api,
    _: node::ConfirmClockParams,
    results: &mut node::ConfirmClockResults,
) -> RpcResult {
    let now = api.trust_clock_after_jump().await?;
    results.get().set_time_ms(now.0);
    Ok(())
}

pub(super) async fn finalize_upgrade(
    api: &Api,
    _: node::FinalizeUpgradeParams,
    results: &mut node::FinalizeUpgradeResults,
) -> RpcResult {
    let release = api.finalize_upgrade().await?;
    results.get().set_oldest_release(release.to_string());
    Ok(())
}
