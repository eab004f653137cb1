//! The routes that manage a queue: purge, cancel, pause, consumers and single records.

use super::bodies::{EmptyResponse, Json, NoQuery};
use super::call::HttpCall;
use super::records::{Message, query_values_as_bytes};
use super::reply::{HandlerResult, Problem};
use hyper::Method;
use narad_core::ids::{Offset, PartitionIndex};
use narad_storage::StoredRecord;
use narad_wire::view::{
    CancelOutcome, ConsumersView, FullJobView, JobAction, JobState, JobsQuery, PauseView,
    PurgeView, Unreached,
};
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
    which: WhichId,
    (): (),
) -> HandlerResult<Json<Cancelled>> {
    let bytes = |name, text: String| {
        query_values_as_bytes(call, name)
            .find(|raw| !raw.is_empty())
            .unwrap_or(text.into())
    };

    let key = which
        .key
        .filter(|key| !key.is_empty())
        .map(|key| bytes("key", key));
    let named = which.partition.map(PartitionIndex);
    let id = bytes("dedup_id", which.dedup_id);

    let found = call
        .caller_api_session()
        .await?
        .cancel_by_dedup_id(call.args[0], named, key, id)
        .await;
    match call.count_in_metrics(narad_base::metrics::Call::Cancel, found)? {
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
pub(super) struct WhichJobs {
    /// The state of the jobs to list: `ready` (the default, also called `waiting`; with the blocked
    /// and spent ones), `in_flight` or `delayed`.
    state: Option<String>,
    /// List only the jobs of this partition.
    partition: Option<u32>,
    /// `next_page_token` of the page before.
    page_token: Option<String>,
    /// Most jobs per page; default 100, capped at 1,000.
    max: Option<u32>,
}

#[derive(Serialize, JsonSchema)]
struct Job {
    #[serde(flatten)]
    message: Message,
    /// How long a job in flight has been leased.
    held_ms: u64,
    /// Time until the job's lease expires, or until a delayed job is due.
    due_in_ms: u64,
    /// The name, user and address of the consumer that has leased the job.
    consumer: String,
    user: String,
    address: String,
    /// Why the job's last delivery failed, in its consumer's words; absent if none did, or the job
    /// is in flight.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// `false` if there was a reason that the job's owner had no room to keep; otherwise absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason_kept: Option<bool>,
}

impl Job {
    fn new(topic: &str, view: FullJobView<StoredRecord>) -> Self {
        let job = view.job;
        let message =
            Message::from_stored_record(topic, job.partition, Offset(job.offset), job.record.get());
        Self {
            message: message.with_delivery_count(job.deliveries),
            held_ms: job.held_ms,
            due_in_ms: job.due_in_ms,
            consumer: job.consumer,
            user: job.user,
            address: job.address,
            reason: view.reason,
            reason_kept: view.reason_lost.then_some(false),
        }
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Jobs {
    jobs: Vec<Job>,
    /// The token for the next page; empty on the last page.
    next_page_token: String,
    unreached: Vec<Unreached>,
}

pub(super) async fn jobs(
    call: &HttpCall<'_>,
    which: WhichJobs,
    (): (),
) -> HandlerResult<Json<Jobs>> {
    let state = match which.state.as_deref() {
        None | Some("ready") => Ok(JobState::Waiting),
        Some(state) => serde_json::from_value(state.into()),
    };
    let state = state.map_err(|_| {
        Problem::bad_request(
            "there is no such state",
            "state is ready, in_flight or delayed",
        )
    })?;

    let place = |token: String| {
        let (partition, offset) = token.split_once(':')?;
        let place = (partition.parse().ok()?, offset.parse().ok()?);
        which
            .partition
            .is_none_or(|only| only == place.0)
            .then_some(place)
    };
    let token = which.page_token.filter(|token| !token.is_empty());
    let from = token.map_or(Some((which.partition.unwrap_or(0), 0)), place);
    let (partition, offset) = from.ok_or_else(|| {
        Problem::bad_request(
            "a malformed page_token",
            "send it as it was answered, with the same partition",
        )
    })?;

    let query = JobsQuery {
        state,
        partition,
        offset,
        one_partition: which.partition.is_some(),
        max_records: which.max.unwrap_or(100),
    };
    let view = call
        .caller_api_session()
        .await?
        .list_unacked_jobs(call.args[0], query)
        .await?;

    let jobs = view.jobs.into_iter().map(|job| Job::new(call.args[0], job));
    Ok(Json(Jobs {
        jobs: jobs.collect(),
        next_page_token: view.next.map_or_else(String::new, |(partition, offset)| {
            format!("{partition}:{offset}")
        }),
        unreached: view.unreached,
    }))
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
}

pub(super) async fn redrive_one(
    call: &HttpCall<'_>,
    which: WhichRecord,
    (): (),
) -> HandlerResult<Json<Redriven>> {
    let place = (PartitionIndex(which.partition), Offset(which.offset));
    let api = call.caller_api_session().await?;
    let to = api.redrive_job(call.args[0], place).await?;
    Ok(Json(Redriven { to }))
}
