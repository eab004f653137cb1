//! The route that lists and searches a topic's unfinished jobs.

use super::bodies::Json;
use super::call::HttpCall;
use super::query::may_be_empty;
use super::records::Message;
use super::reply::{HandlerResult, Problem};
use narad_core::ids::Offset;
use narad_storage::StoredRecord;
use narad_wire::view::{JobSearch, JobState, JobView, Unreached};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Deserialize, JsonSchema)]
pub(super) struct WhichJobs {
    /// The state of the jobs to list: `ready` (also called `waiting`; with the blocked and spent
    /// ones), `in_flight`, `delayed` or `any`. The default is `ready`, but `any` with `search`.
    state: Option<String>,
    /// List only jobs with this text, in any letter case, in their value, key, headers or reason.
    search: Option<String>,
    /// `true`: list the newest first; of dead letters, those that died last.
    #[serde(default)]
    newest: bool,
    /// List only the jobs of this partition.
    partition: Option<u32>,
    /// `next_page_token` of the page before.
    #[schemars(transform = may_be_empty)]
    page_token: Option<String>,
    /// Most jobs per page; default 100, capped at 1,000.
    max: Option<u32>,
}

#[derive(Serialize, JsonSchema)]
struct Job {
    #[serde(flatten)]
    message: Message,
    /// `ready`, `in_flight` or `delayed`.
    state: &'static str,
    /// How long a job in flight has been leased.
    held_ms: u64,
    /// Time until the job's lease expires, or until a delayed job is due.
    due_in_ms: u64,
    /// The name, user and address of the consumer that has leased the job.
    consumer: String,
    user: String,
    address: String,
    /// Why the job's last delivery failed, in its consumer's words, or else why it is a dead
    /// letter. A job in flight has no failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// `false` if there was a reason that the job's owner had no room to keep; otherwise absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason_kept: Option<bool>,
    /// The stack trace of that failure, or the like, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
}

impl Job {
    fn new(topic: &str, job: JobView<StoredRecord>) -> Self {
        let message =
            Message::from_stored_record(topic, job.partition, Offset(job.offset), job.record.get());

        Self {
            message: message.with_delivery_count(job.deliveries),
            state: job.state.unwrap_or(JobState::Waiting).name(),
            held_ms: job.held_ms,
            due_in_ms: job.due_in_ms,
            consumer: job.consumer,
            user: job.user,
            address: job.address,
            reason: job.reason,
            reason_kept: job.reason_lost.then_some(false),
            detail: job.detail,
        }
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Jobs {
    jobs: Vec<Job>,
    /// The token for the next page; empty on the last page. A page of a search may have no jobs and
    /// still not be the last.
    next_page_token: String,
    /// How many jobs this call has looked at.
    scanned: u64,
    /// How many jobs this call has left out, because their records are damaged.
    skipped: u64,
    unreached: Vec<Unreached>,
}

fn parse_state(which: &WhichJobs) -> HandlerResult<Option<JobState>> {
    match which.state.as_deref() {
        None if which.search.is_some() => Ok(None),
        None | Some("ready" | "waiting") => Ok(Some(JobState::Waiting)),
        Some("in_flight") => Ok(Some(JobState::InFlight)),
        Some("delayed") => Ok(Some(JobState::Delayed)),
        Some("any") => Ok(None),
        Some(_) => Err(Problem::bad_request(
            "there is no such state",
            "state is ready, in_flight, delayed or any",
        )),
    }
}

pub(super) async fn list(
    call: &HttpCall<'_>,
    which: WhichJobs,
    (): (),
) -> HandlerResult<Json<Jobs>> {
    let mut search = JobSearch::default();
    search.state = parse_state(&which)?;
    search.text = which.search;
    search.newest = which.newest;
    search.partition = which.partition;
    search.page_token = which.page_token;
    search.max_records = which.max.unwrap_or(search.max_records);

    let topic = call.args[0];
    let api = call.caller_api_session().await?;
    let found = api.find_jobs(topic, search).await?;

    let jobs = found.jobs.into_iter().map(|job| Job::new(topic, job));
    Ok(Json(Jobs {
        jobs: jobs.collect(),
        next_page_token: found.next_page_token.unwrap_or_default(),
        scanned: found.scanned,
        skipped: found.skipped,
        unreached: found.unreached,
    }))
}
