//! The routes that manage a queue: purge, cancel, pause, consumers and single records.

use super::bodies::{EmptyResponse, Json, NoQuery};
use super::call::HttpCall;
use super::records::query_values_as_bytes;
use super::reply::{HandlerResult, Problem};
use hyper::Method;
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::view::{CancelOutcome, ConsumersView, JobAction, PauseView, PurgeView};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PurgeQuery {
    /// `true`: only count the records that a purge would remove.
    #[serde(default)]
    dry_run: bool,
    /// `true`: also free the dedup ids of all earlier records.
    #[serde(default)]
    forget_ids: bool,
}

/// The outcome of a purge.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "PurgeView")]
pub(super) struct Purged {
    #[serde(flatten)]
    view: PurgeView,
    /// True if repeats of purged records may be dropped until their window ends; see `forget_ids`.
    #[serde(skip_serializing_if = "Option::is_none")]
    ids_still_count: Option<bool>,
}

/// A purge that has missed a node is an error, so that `curl --fail` fails.
pub(super) async fn purge(
    call: &HttpCall<'_>,
    query: PurgeQuery,
    (): (),
) -> HandlerResult<Json<Purged>> {
    let api = call.caller_api_session().await?;
    let purged = api
        .purge_topic(call.args[0], query.dry_run, query.forget_ids)
        .await?;

    let view = purged.view;
    let ids_still_count = purged.ids_still_count.then_some(true);
    if view.unreached.is_empty() || query.dry_run {
        return Ok(Json(Purged {
            view,
            ids_still_count,
        }));
    }
    Err(Problem::new(
        503,
        "unavailable",
        view.failure(),
        PurgeView::HINT,
    ))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WhichId {
    /// The dedup id of the job to cancel.
    dedup_id: String,
    /// The job's record key, if it has one.
    key: Option<String>,
    /// The job's partition, if its producer has named one.
    partition: Option<u32>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Cancelled {
    outcome: CancelOutcome,
}

pub(super) async fn cancel(
    call: &HttpCall<'_>,
    query: WhichId,
    (): (),
) -> HandlerResult<Json<Cancelled>> {
    // Keys and ids may be any bytes, which the parsed text does not keep.
    let raw_bytes = |name, text: String| {
        query_values_as_bytes(call, name)
            .find(|raw| !raw.is_empty())
            .unwrap_or(text.into())
    };

    let key = query
        .key
        .filter(|key| !key.is_empty())
        .map(|key| raw_bytes("key", key));
    let partition = query.partition.map(PartitionIndex);
    let dedup_id = raw_bytes("dedup_id", query.dedup_id);

    let result = call
        .caller_api_session()
        .await?
        .cancel_by_dedup_id(call.args[0], partition, key, dedup_id)
        .await;
    match call.count_in_metrics(narad_base::metrics::Call::Cancel, result)? {
        CancelOutcome::NotFound => Err(Problem::new(
            404,
            "unknownJob",
            "no unfinished job has this dedup id and key",
            CancelOutcome::NOT_FOUND_HINT,
        )),
        outcome => Ok(Json(Cancelled { outcome })),
    }
}

/// No parameters: the HTTP method selects pause or resume, so `paused=false` is refused.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PauseQuery {}

pub(super) async fn pause(
    call: &HttpCall<'_>,
    _: PauseQuery,
    (): (),
) -> HandlerResult<Json<PauseView>> {
    let paused = call.head.method == Method::POST;
    Ok(Json(
        call.caller_api_session()
            .await?
            .set_topic_paused(call.args[0], paused)
            .await?,
    ))
}

pub(super) async fn consumers(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<ConsumersView>> {
    Ok(Json(
        call.caller_api_session()
            .await?
            .list_consumers(call.args[0])
            .await?,
    ))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WhichRecord {
    partition: u32,
    offset: u64,
}

async fn settle(
    call: &HttpCall<'_>,
    which: WhichRecord,
    action: JobAction,
) -> HandlerResult<EmptyResponse> {
    let place = (PartitionIndex(which.partition), Offset(which.offset));
    call.caller_api_session()
        .await?
        .force_settle_job(call.args[0], place, action)
        .await?;
    Ok(EmptyResponse)
}

pub(super) async fn give_back(
    call: &HttpCall<'_>,
    which: WhichRecord,
    (): (),
) -> HandlerResult<EmptyResponse> {
    settle(call, which, JobAction::GiveBack).await
}

pub(super) async fn dead_letter(
    call: &HttpCall<'_>,
    which: WhichRecord,
    (): (),
) -> HandlerResult<EmptyResponse> {
    settle(call, which, JobAction::DeadLetter).await
}

pub(super) async fn discard(
    call: &HttpCall<'_>,
    which: WhichRecord,
    (): (),
) -> HandlerResult<EmptyResponse> {
    settle(call, which, JobAction::Discard).await
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Redriven {
    /// The topic that has the record now.
    to: String,
    /// The number of that topic's children, which get the record again.
    children: usize,
}

pub(super) async fn redrive_one(
    call: &HttpCall<'_>,
    which: WhichRecord,
    (): (),
) -> HandlerResult<Json<Redriven>> {
    let place = (PartitionIndex(which.partition), Offset(which.offset));
    let api = call.caller_api_session().await?;
    let to = api.redrive_job(call.args[0], place).await?;

    let state = call.connection.ctx.applied_metadata();
    let topic = state
        .names
        .get(to.as_str())
        .and_then(|id| state.topics.get(id));
    let children = topic.map_or(0, |topic| topic.children.len());
    Ok(Json(Redriven { to, children }))
}
