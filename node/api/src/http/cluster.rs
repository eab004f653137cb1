//! The operators' routes: health, metrics, members and cluster commands.

use super::bodies::{Json, NoQuery};
use super::call::{HttpCall, joined_header_values};
use super::exposition;
use super::reply::{HandlerResult, Problem, Reply, response_with_body};
use super::viewer::Viewer;
use crate::api::upkeep::metrics_memory_bytes;
use crate::limits::METRICS_UNRESERVED_MAX_BYTES;
use futures::future::Either;
use hyper::Method;
use narad_base::context::NodeContext;
use narad_base::faults::refusal::refusal_of;
use narad_base::metrics::Audience;
use narad_core::ids::NodeId;
use narad_core::meta::Refusal;
use narad_wire::client::{CanStopView, LossView, MembersView, MovesView, PlanView};
use narad_wire::convert::trouble_of;
use narad_wire::error::Subcode;
use narad_wire::error::{ErrorCode, WireFault};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::slice;

#[derive(Serialize, JsonSchema)]
pub(super) struct Health {
    status: &'static str,
    /// Says that the disk is full. The node stays ready, because consumers free space.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

pub(super) async fn health(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Json<Health>> {
    call.reports_condition.set(true);
    Ok(Json(Health {
        status: "ok",
        warning: None,
    }))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct ReadyQuery {
    /// `true`: also fail if the node cannot store records, or cannot reach most of the members.
    #[serde(default)]
    strict: bool,
}

/// Why a load balancer should prefer other nodes to this one.
fn reason_to_avoid(ctx: &NodeContext) -> Option<&'static str> {
    if let Some(trouble) = trouble_of(ctx.condition()) {
        return Some(trouble.reason());
    }

    let state = ctx.applied_metadata();
    let is_cut_off = ctx.suspects.get().is_cut_off(&state);
    is_cut_off.then_some("it cannot reach most of the members")
}

pub(super) async fn ready(
    call: &HttpCall<'_>,
    query: ReadyQuery,
    (): (),
) -> HandlerResult<Json<Health>> {
    let ctx = &call.connection.ctx;
    let space = ctx.disk_watch.space();
    let warning = space.and_then(narad_base::faults::warning_if_disk_full);
    let not_ready = |why| {
        let why = match &warning {
            Some(warning) => format!("{why}; {warning}"),
            None => why,
        };
        Problem::new(503, "notReady", why, "wait, or look at the node's log")
    };

    if query.strict
        && let Some(reason) = reason_to_avoid(ctx)
    {
        return Err(not_ready(reason.into()));
    }
    crate::ready::check_node_readiness(ctx, async || Viewer::of(call).await.may_see_topic("*"))
        .await
        .map_err(not_ready)?;
    Ok(Json(Health {
        status: "ready",
        warning,
    }))
}

pub(super) async fn metrics(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Reply> {
    let viewer = Viewer::of(call).await;
    let may_see_topic = |topic: &str| viewer.may_see_topic(topic);
    let audience = if viewer.may_see_topic("*") {
        Audience::AllTopics
    } else if viewer.may_list_topics() {
        Audience::SomeTopics(&may_see_topic)
    } else {
        Audience::NoTopics
    };

    let memory_bytes = metrics_memory_bytes(&call.connection.ctx);
    if viewer.may_list_topics() && memory_bytes > METRICS_UNRESERVED_MAX_BYTES {
        call.response_memory
            .reserve(&call.connection.state, memory_bytes)
            .await;
    }

    let (content_type, body) = exposition::negotiate_metrics_format(
        &joined_header_values(&call.head.headers, "accept"),
        call.connection.ctx.render_metrics(audience).await,
    );
    Ok(response_with_body(200, content_type, body))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct MembersQuery {
    /// `true`: do not wait for the leader, and leave out roles and figures.
    #[serde(default)]
    local: bool,
}

pub(super) async fn members(
    call: &HttpCall<'_>,
    query: MembersQuery,
    (): (),
) -> HandlerResult<Json<MembersView>> {
    let api = call.caller_api_session().await?;
    if query.local {
        return Ok(Json(api.local_member_list().await?));
    }
    Ok(Json(api.list_cluster_members().await?))
}

pub(super) async fn moves(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<MovesView>> {
    Ok(Json(
        call.caller_api_session()
            .await?
            .list_partition_moves()
            .await?,
    ))
}

pub(super) async fn plan(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Json<PlanView>> {
    Ok(Json(
        call.caller_api_session()
            .await?
            .preview_rebalance_plan(Vec::new())
            .await?,
    ))
}

pub(super) async fn dry_run(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<PlanView>> {
    Ok(Json(
        call.caller_api_session()
            .await?
            .preview_rebalance_plan(vec![node(call)?])
            .await?,
    ))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct DrainQuery {
    /// `true`: start only if nothing is known to block the drain.
    #[serde(default)]
    if_possible: bool,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Drain {
    draining: bool,
    id: String,
    /// The node has already been removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    removed: bool,
}

pub(super) async fn decommission(
    call: &HttpCall<'_>,
    query: DrainQuery,
    (): (),
) -> HandlerResult<Either<Json<Drain>, Json<Drain, 202>>> {
    let api = call.caller_api_session().await?;
    let id = node(call)?;

    // A node that has already left counts as a success, so that the request can be repeated.
    let drain_status = |removed: bool| Drain {
        draining: !removed,
        id: id.0.clone(),
        removed,
    };
    let removed = || Ok(Either::Left(Json(drain_status(true))));

    if query.if_possible {
        let blockers = match api.decommission_plan(slice::from_ref(&id), true).await {
            Err(fault) if fault.subcode() == Some(Subcode::MemberRemoved) => return removed(),
            plan => plan?.blocked,
        };
        if !blockers.is_empty() {
            let hint =
                "do something about that first; without ?if_possible=true it is started and waits";
            return Err(Problem::new(
                409,
                "refused",
                format!("it would not end: {}", blockers.join("; ")),
                hint,
            ));
        }
    }

    match api.set_draining(slice::from_ref(&id), true).await {
        Ok(()) => Ok(Either::Right(Json(drain_status(false)))),
        Err(fault) if fault.subcode() == Some(Subcode::MemberRemoved) => removed(),
        Err(fault) => Err(operator_problem(fault)),
    }
}

pub(super) async fn keep(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Json<Drain>> {
    let api = call.caller_api_session().await?;
    let id = node(call)?;
    api.set_draining(slice::from_ref(&id), false)
        .await
        .map_err(operator_problem)?;
    Ok(Json(Drain {
        draining: false,
        id: id.0,
        removed: false,
    }))
}

pub(super) async fn loss(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Json<LossView>> {
    Ok(Json(
        call.caller_api_session()
            .await?
            .preview_forget_node(&node(call)?)
            .await?,
    ))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct ForgetQuery {
    /// Must be `true`, to accept that the dead node's records are lost.
    #[serde(default)]
    accept_loss: bool,
    /// `deaths` from the loss report. The request is refused if the node has been alive since.
    deaths: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Forgotten {
    forgotten: bool,
    id: String,
}

pub(super) async fn forget(
    call: &HttpCall<'_>,
    query: ForgetQuery,
    (): (),
) -> HandlerResult<Json<Forgotten>> {
    let api = call.caller_api_session().await?;
    let id = node(call)?;

    if !query.accept_loss {
        return Err(Problem::bad_request(
            format!("giving {id} up loses what only its disk holds"),
            "GET this path lists it; POST it with ?accept_loss=true to do it",
        ));
    }

    let deaths = query.deaths.map(|text| {
        text.parse().map_err(|_| {
            Problem::bad_request(
                format!("deaths={text:?} is no number"),
                "GET this path says it",
            )
        })
    });

    api.forget_node(&id, deaths.transpose()?)
        .await
        .map_err(operator_problem)?;
    Ok(Json(Forgotten {
        forgotten: true,
        id: id.0,
    }))
}

/// Why a node may not be stopped now, or why that is unknown.
#[derive(Serialize, JsonSchema)]
pub(super) struct CannotStop {
    error: Problem,
    #[serde(flatten)]
    view: Option<CanStopView>,
}

pub(super) async fn can_stop(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Either<Json<CanStopView>, Json<CannotStop, 503>>> {
    let api = call.caller_api_session().await?;
    let view = api.can_stop(&node(call)?).await.map_err(operator_problem)?;

    if view.can_stop {
        return Ok(Either::Left(Json(view)));
    }
    let hint = "ask again later; /v1/cluster/members shows more";
    Ok(Either::Right(Json(CannotStop {
        error: Problem::new(503, "cannotStop", view.describe_refusal(), hint),
        view: Some(view),
    })))
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Finalized {
    /// The oldest release that may run in the cluster from now on.
    oldest_release: String,
}

pub(super) async fn finalize_upgrade(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<Finalized>> {
    let api = call.caller_api_session().await?;
    let release = api.finalize_upgrade().await.map_err(operator_problem)?;

    Ok(Json(Finalized {
        oldest_release: release.to_string(),
    }))
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Pause {
    paused: bool,
}

pub(super) async fn pause(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Json<Pause>> {
    let set = match call.head.method {
        Method::POST => Some(true),
        Method::DELETE => Some(false),
        _ => None,
    };
    let paused = call
        .caller_api_session()
        .await?
        .get_or_set_rebalance_pause(set)
        .await
        .map_err(operator_problem)?;
    Ok(Json(Pause { paused }))
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Throttle {
    /// The copy rate limit of each node; 0: unlimited.
    bytes_per_s: Option<u64>,
    /// `true`, in place of a rate: copies slow down when produce latency rises.
    #[serde(default)]
    adaptive: bool,
}

async fn limit(call: &HttpCall<'_>, set: Option<(u64, bool)>) -> HandlerResult<Json<Throttle>> {
    let (rate, adaptive) = call
        .caller_api_session()
        .await?
        .get_or_set_copy_rate(set)
        .await
        .map_err(operator_problem)?;
    Ok(Json(Throttle {
        bytes_per_s: Some(rate),
        adaptive,
    }))
}

pub(super) async fn throttle(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<Throttle>> {
    limit(call, None).await
}

pub(super) async fn set_throttle(
    call: &HttpCall<'_>,
    _: NoQuery,
    Json(wanted): Json<Throttle>,
) -> HandlerResult<Json<Throttle>> {
    match (wanted.bytes_per_s, wanted.adaptive) {
        (None | Some(0), true) => limit(call, Some((0, true))).await,
        (Some(rate), false) => limit(call, Some((rate, false))).await,
        _ => Err(Problem::bad_request(
            "a throttle must be either a fixed rate or adaptive",
            "send either bytes_per_s, 0 for unlimited, or adaptive: true",
        )),
    }
}

fn node(call: &HttpCall<'_>) -> Result<NodeId, Problem> {
    let id = call.args[0];
    NodeId::parse(id).map_err(|error| {
        Problem::bad_request(
            format!("{id:?} {error}"),
            "see /v1/cluster/members for the ids",
        )
    })
}

/// Converts an operator command's error for HTTP, with hints that name routes instead of CLI
/// commands.
fn operator_problem(fault: WireFault) -> Problem {
    let refusal = match (fault.code, fault.subcode()) {
        (ErrorCode::UnknownOutcome, _) => {
            return fault
                .hint("look at /v1/cluster/members before doing it again; repeating it is harmless")
                .into();
        }
        (ErrorCode::NotMember, Some(Subcode::MemberRemoved | Subcode::MemberForgotten)) => {
            Some(Refusal::MemberRemoved)
        }
        (ErrorCode::NotMember, _) if fault.detail.is_empty() => Some(Refusal::UnknownMember),
        _ => refusal_of(&fault),
    };
    let Some(refusal) = refusal else {
        return fault.into();
    };

    let (status, code) = match refusal {
        Refusal::TargetHoldsOldCopy => {
            return fault.hint("GET this path shows what is lost").into();
        }
        Refusal::WrongStatus | Refusal::OtherDeath => {
            return Problem::new(409, "refused", fault.message, "see /v1/cluster/members");
        }
        Refusal::UnknownMember => (404, "notMember"),
        Refusal::MemberRemoved => (410, "notMember"),
        _ => (409, "refused"),
    };
    Problem::new(status, code, refusal.to_string(), "see /v1/cluster/members")
}
