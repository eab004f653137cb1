//! Starts, shows and cancels the redrive of a dead-letter topic, which the cluster runs.

use super::bodies::{Json, NoQuery};
use super::call::HttpCall;
use super::reply::{HandlerResult, Problem};
use crate::api::Api;
use narad_core::meta::{Redrive, RedriveStatus};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::num::NonZeroU32;

#[derive(Deserialize, JsonSchema)]
pub(super) struct StartQuery {
    /// Most records a second; default: no bound.
    records_per_s: Option<NonZeroU32>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum RedriveState {
    Running,
    Cancelling,
    Cancelled,
    Completed,
    Failed,
}

#[derive(Serialize, JsonSchema)]
struct RedriveView {
    status: RedriveState,
    /// When the redrive was started, in ms since 1970.
    started_at_ms: u64,
    records_per_s: Option<u32>,
    /// The number of unfinished records when the redrive started.
    wanted: u64,
    /// Records moved so far. After a crash the count can be too low or too high.
    moved: u64,
    /// Records moved to each of the first 100 destinations. Empty for a move task of SQS.
    moved_by_topic: BTreeMap<String, u64>,
    /// Counts of skipped records, by reason.
    stayed: BTreeMap<String, u64>,
    /// The reasons why the redrive skips whole partitions.
    left_out: Vec<String>,
    /// What currently blocks the redrive.
    waits_for: Option<String>,
    /// Why the redrive has failed.
    failure: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct LatestRedrive {
    /// The topic's latest redrive; null if the cluster has run none.
    redrive: Option<RedriveView>,
}

fn view(api: &Api, redrive: Redrive) -> RedriveView {
    let redact = |text: String| api.redact_text(&text);
    // Texts that differ only in what is redacted become one, so their counts are added.
    let redact_counts = |counts: BTreeMap<String, u64>| {
        let mut redacted = BTreeMap::<String, u64>::new();
        for (text, records) in counts {
            *redacted.entry(redact(text)).or_default() += records;
        }
        redacted
    };

    let (status, failure) = match redrive.status {
        RedriveStatus::Running => (RedriveState::Running, None),
        RedriveStatus::Cancelling => (RedriveState::Cancelling, None),
        RedriveStatus::Cancelled => (RedriveState::Cancelled, None),
        RedriveStatus::Completed => (RedriveState::Completed, None),
        RedriveStatus::Failed(why) => (RedriveState::Failed, Some(redact(why))),
    };

    let report = redrive.report.unwrap_or_default();
    RedriveView {
        status,
        started_at_ms: redrive.started.0,
        records_per_s: redrive.records_per_s,
        wanted: redrive.wanted,
        moved: redrive.moved,
        moved_by_topic: redact_counts(report.moved),
        stayed: redact_counts(report.stayed),
        left_out: report.left_out.into_iter().map(redact).collect(),
        waits_for: report.waits_for.map(redact),
        failure,
    }
}

fn answer<const STATUS: u16>(api: &Api, redrive: Option<Redrive>) -> Json<LatestRedrive, STATUS> {
    let redrive = redrive.map(|redrive| view(api, redrive));
    Json(LatestRedrive { redrive })
}

pub(super) async fn start(
    call: &HttpCall<'_>,
    query: StartQuery,
    (): (),
) -> HandlerResult<Json<LatestRedrive, 202>> {
    let api = call.caller_api_session().await?;
    let rate = query.records_per_s.map(NonZeroU32::get);
    let started = api.start_redrive(call.args[0], rate).await?;
    Ok(answer(&api, Some(started)))
}

pub(super) async fn latest(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<LatestRedrive>> {
    let api = call.caller_api_session().await?;
    let latest = api.list_redrives(call.args[0]).await?.into_iter().next();
    Ok(answer(&api, latest))
}

pub(super) async fn cancel(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<LatestRedrive, 202>> {
    let api = call.caller_api_session().await?;
    let name = call.args[0];
    match api.cancel_redrive(name, None).await? {
        None => Err(Problem::new(
            409,
            "refused",
            format!("no redrive of {name} runs"),
            "GET of this path shows how the latest has ended",
        )),
        cancelled => Ok(answer(&api, cancelled)),
    }
}
