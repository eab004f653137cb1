//! The operators' routes: health, metrics, members and orders.

use super::call::{Call, header};
use super::exposition;
use super::reply::{Problem, Reply, json, reply};
use crate::control::registration::refused;
use hyper::Method;
use narad_core::ids::NodeId;
use narad_core::meta::Refusal;
use narad_wire::error::{ErrorCode, WireFault};
use serde_json::json;

pub(super) async fn health(_: &Call<'_>) -> Result<Reply, Problem> {
    Ok(json(200, &json!({ "status": "ok" })))
}

pub(super) async fn ready(call: &Call<'_>) -> Result<Reply, Problem> {
    let not_ready = |why| Problem::new(503, "notReady", why, "wait, or look at the node's log");
    crate::ready::check(&call.connection.ctx)
        .await
        .map_err(not_ready)?;
    Ok(json(200, &json!({ "status": "ready" })))
}

pub(super) async fn metrics(call: &Call<'_>) -> Result<Reply, Problem> {
    let (content_type, body) = exposition::negotiate(
        &header(&call.head.headers, "accept"),
        call.connection.ctx.metrics.render(),
    );
    Ok(reply(200, content_type, body))
}

pub(super) async fn members(call: &Call<'_>) -> Result<Reply, Problem> {
    Ok(json(200, &call.api().await?.members().await?))
}

pub(super) async fn moves(call: &Call<'_>) -> Result<Reply, Problem> {
    Ok(json(200, &call.api().await?.moves().await?))
}

pub(super) async fn plan(call: &Call<'_>) -> Result<Reply, Problem> {
    Ok(json(200, &call.api().await?.plan(None).await?))
}

pub(super) async fn dry_run(call: &Call<'_>) -> Result<Reply, Problem> {
    Ok(json(200, &call.api().await?.plan(Some(node(call)?)).await?))
}

pub(super) async fn decommission(call: &Call<'_>) -> Result<Reply, Problem> {
    let (api, id) = (call.api().await?, node(call)?);
    let removed = || {
        Ok(json(
            200,
            &json!({ "id": id, "draining": false, "removed": true }),
        ))
    };
    if call.query("if_possible").as_deref() == Some("true") {
        let blocked = match api.plan_for(&id, true).await {
            Err(fault) if fault.detail == refused::REMOVED => return removed(),
            plan => plan?.blocked,
        };
        if !blocked.is_empty() {
            let hint =
                "do something about that first; without ?if_possible=true it is started and waits";
            return Err(Problem::new(
                409,
                "refused",
                format!("it would not end: {}", blocked.join("; ")),
                hint,
            ));
        }
    }
    match api.set_draining(&id, true).await {
        Ok(()) => Ok(json(202, &json!({ "id": id, "draining": true }))),
        Err(fault) if fault.detail == refused::REMOVED => removed(),
        Err(fault) => Err(not_done(fault)),
    }
}

pub(super) async fn keep(call: &Call<'_>) -> Result<Reply, Problem> {
    let (api, id) = (call.api().await?, node(call)?);
    api.set_draining(&id, false).await.map_err(not_done)?;
    Ok(json(200, &json!({ "id": id, "draining": false })))
}

pub(super) async fn loss(call: &Call<'_>) -> Result<Reply, Problem> {
    Ok(json(200, &call.api().await?.loss(&node(call)?).await?))
}

pub(super) async fn forget(call: &Call<'_>) -> Result<Reply, Problem> {
    let (api, id) = (call.api().await?, node(call)?);
    if call.query("accept_loss").as_deref() != Some("true") {
        return Err(Problem::invalid(
            format!("giving {id} up loses what only its disk holds"),
            "GET this path lists it; POST it with ?accept_loss=true to do it",
        ));
    }
    let deaths = call.query("deaths").map(|named| {
        named.parse().map_err(|_| {
            Problem::invalid(
                format!("deaths={named:?} is no number"),
                "GET this path says it",
            )
        })
    });
    api.forget(&id, deaths.transpose()?)
        .await
        .map_err(not_done)?;
    Ok(json(200, &json!({ "id": id, "forgotten": true })))
}

pub(super) async fn pause(call: &Call<'_>) -> Result<Reply, Problem> {
    let set = match call.head.method {
        Method::POST => Some(true),
        Method::DELETE => Some(false),
        _ => None,
    };
    let paused = call.api().await?.pause(set).await.map_err(not_done)?;
    Ok(json(200, &json!({ "paused": paused })))
}

fn node(call: &Call<'_>) -> Result<NodeId, Problem> {
    let id = call.args[0];
    NodeId::parse(id).map_err(|error| {
        Problem::invalid(
            format!("{id:?} {error}"),
            "see /v1/cluster/members for the ids",
        )
    })
}

/// The fault of an order, with hints that name routes instead of commands.
fn not_done(fault: WireFault) -> Problem {
    let refusal =
        match (fault.code, fault.detail.as_str()) {
            (ErrorCode::UnknownOutcome, _) => return fault
                .hint("look at /v1/cluster/members before doing it again; repeating it is harmless")
                .into(),
            (ErrorCode::NotMember, refused::REMOVED | refused::FORGOTTEN) => {
                Some(Refusal::MemberRemoved)
            }
            (ErrorCode::NotMember, "") => Some(Refusal::UnknownMember),
            (_, detail) => serde_json::from_str(detail).ok(),
        };
    let Some(refusal) = refusal else {
        return fault.into();
    };
    let (status, code) = match refusal {
        Refusal::TargetHoldsOldCopy => {
            return fault.hint("GET this path shows what is lost").into();
        }
        Refusal::UnknownMember => (404, "notMember"),
        Refusal::MemberRemoved => (410, "notMember"),
        _ => (409, "refused"),
    };
    Problem::new(status, code, refusal.to_string(), "see /v1/cluster/members")
}
