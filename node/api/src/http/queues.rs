//! The routes that manage a queue: purge, cancel, pause, consumers, keys and single records.

use super::bodies::{EmptyResponse, Json, NoQuery};
use super::call::HttpCall;
use super::query::may_be_empty;
use super::records::query_values_as_bytes;
use super::reply::{HandlerResult, Problem};
use crate::api::purge::PurgeOutcome;
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::Method;
use narad_core::ids::{Offset, PartitionIndex};
use narad_text::json::keys::KeysJson;
use narad_text::json::payload::Encoding;
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use narad_wire::view::{
    CancelOutcome, ConsumersView, JobAction, KeyPurgeView, KeysView, PauseView, PurgeView,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Keys and ids may be any bytes, which their parsed `text` does not keep.
fn raw_bytes(call: &HttpCall<'_>, name: &str, text: String) -> Vec<u8> {
    let mut values = query_values_as_bytes(call, name);
    values.find(|raw| !raw.is_empty()).unwrap_or(text.into())
}

#[derive(Deserialize, JsonSchema)]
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

pub(super) async fn purge(
    call: &HttpCall<'_>,
    query: PurgeQuery,
    (): (),
) -> HandlerResult<Json<Purged>> {
    let api = call.caller_api_session().await?;
    let purged = api
        .purge_topic(call.args[0], query.dry_run, query.forget_ids)
        .await?;
    purge_response(purged, query.dry_run)
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct PurgeKeyQuery {
    /// The key whose jobs end. Send a long one in a JSON body, since a URL has at most 8 KiB.
    key: String,
    /// `base64` if the key is written in that.
    key_encoding: Option<Encoding>,
    /// `true`: only count the records that the purge would remove.
    #[serde(default)]
    dry_run: bool,
}

pub(super) async fn purge_key(
    call: &HttpCall<'_>,
    query: PurgeKeyQuery,
    (): (),
) -> HandlerResult<Json<Purged>> {
    let key = match query.key_encoding {
        None => raw_bytes(call, "key", query.key),
        Some(Encoding::Base64) => BASE64_STANDARD
            .decode(query.key)
            .map_err(|why| Problem::unparsable_request("the key", why))?,
    };
    let api = call.caller_api_session().await?;
    let purged = api.purge_key(call.args[0], &key, query.dry_run).await?;
    purge_response(purged, query.dry_run)
}

/// A purge that has missed a node is an error, so that `curl --fail` fails.
fn purge_response(purged: PurgeOutcome, is_dry_run: bool) -> HandlerResult<Json<Purged>> {
    let view = purged.view;
    let ids_still_count = purged.ids_still_count.then_some(true);
    if view.unreached.is_empty() || is_dry_run {
        return Ok(Json(Purged {
            view,
            ids_still_count,
        }));
    }

    let fault = WireFault::new(ErrorCode::Unavailable, view.failure());
    let fault = match purged.remaining {
        0 => fault.hint(PurgeView::HINT),
        _ => fault
            .hint(KeyPurgeView::RUNNING_HINT)
            .detail(Subcode::PurgeRunning),
    };
    Err(fault.into())
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct WhichId {
    /// The dedup id of the job to cancel.
    dedup_id: String,
    /// The job's record key; absent or empty if it has none.
    #[schemars(transform = may_be_empty)]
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
    let key = query
        .key
        .filter(|key| !key.is_empty())
        .map(|key| raw_bytes(call, "key", key));
    let partition = query.partition.map(PartitionIndex);
    let dedup_id = raw_bytes(call, "dedup_id", query.dedup_id);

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

pub(super) async fn pause(
    call: &HttpCall<'_>,
    _: NoQuery,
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
pub(super) struct KeysQuery {
    /// The most keys to list: 1 to 100, and 20 by default.
    max: Option<u32>,
}

pub(super) async fn keys(
    call: &HttpCall<'_>,
    query: KeysQuery,
    (): (),
) -> HandlerResult<Json<KeysJson>> {
    let max_keys = query.max.unwrap_or(KeysView::DEFAULT_MAX_KEYS);
    let api = call.caller_api_session().await?;
    let view = api.list_keys(call.args[0], max_keys).await?;
    Ok(Json(KeysJson::from(&view)))
}

#[derive(Deserialize, JsonSchema)]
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
