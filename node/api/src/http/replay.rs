//! `GET /records`: a page of a partition's records, without leases.
//!
//! Invariants: a page never passes over deleted or damaged records. It ends before them, and the
//! request that begins at them fails with the offset at which to go on.

use super::bodies::{JsonLinesResponse, ResponseBody};
use super::call::HttpCall;
use super::query::parse_duration_ms;
use super::records::Message;
use super::reply::{HandlerResult, Problem, Reply};
use futures::future::{Either, select};
use narad_base::messages::{ReplayBatch, ReplayRange};
use narad_base::metrics::Call as Counted;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_text::time_parsing::parse_timestamp_or_age;
use narad_wire::limits::{READ_MAX_BYTES, WAIT_MAX_MS};
use schemars::JsonSchema;
use serde::Deserialize;
use std::pin::pin;
use std::time::{Duration, Instant};

#[derive(Deserialize, JsonSchema)]
pub(super) struct ReplayQuery {
    partition: u32,
    /// The first offset; 0 is the oldest record that is kept. The response is empty only at the end
    /// of the partition. Its header `Narad-Next-Offset` has the offset for the next request.
    /// `Narad-Start-Offset` has that of the oldest record, and `Narad-End-Offset` that of the next
    /// to be stored. `Narad-Topic-Id` changes when the topic is deleted and created again.
    #[serde(default)]
    offset: u64,
    /// Most records to read; capped at 10,000.
    #[serde(default = "super::batches::default_max")]
    max: usize,
    /// Leaves out older records: a time as in `2026-11-29T14:30:00Z`, seconds or ms since 1970, or
    /// an age as in `2h`.
    from_time: Option<String>,
    /// How long to wait for a record at the end of the partition, as in `20s`; capped at 60 s.
    wait: Option<String>,
}

/// Records, and where the reader stands after them.
pub(super) struct ReplayResponse {
    records: JsonLinesResponse<Message>,
    next: Offset,
    start: Offset,
    end: Offset,
    topic_id: u64,
}

impl ResponseBody for ReplayResponse {
    fn into_reply(self) -> Reply {
        let mut reply = self.records.into_reply();
        let headers = reply.headers_mut();
        headers.insert("narad-next-offset", self.next.0.into());
        headers.insert("narad-start-offset", self.start.0.into());
        headers.insert("narad-end-offset", self.end.0.into());
        if self.topic_id != 0 {
            headers.insert("narad-topic-id", self.topic_id.into());
        }
        reply
    }

    fn responses(schemas: &mut schemars::SchemaGenerator) -> Vec<(u16, serde_json::Value)> {
        JsonLinesResponse::<Message>::responses(schemas)
    }
}

pub(super) async fn replay(
    call: &HttpCall<'_>,
    query: ReplayQuery,
    (): (),
) -> HandlerResult<ReplayResponse> {
    let from_time = parse_from_time(query.from_time.as_deref())?;
    let wait_ms = parse_duration_ms("wait", query.wait.as_deref())?.min(WAIT_MAX_MS);
    let deadline = Instant::now() + Duration::from_millis(wait_ms.into());
    let mut range = ReplayRange {
        partition: PartitionIndex(query.partition),
        from: Offset(query.offset),
        from_time,
        to: Offset(u64::MAX),
        max_records: query.max,
        max_bytes: READ_MAX_BYTES,
        waiting_only: false,
    };

    // An empty response means the end of the partition, so a page of older records is no answer.
    loop {
        let mut batch = read_until_damage(call, range, deadline).await?;
        batch
            .records
            .retain(|(_, record)| record.get().time >= from_time);

        let has_advanced = batch.next > range.from;
        if batch.records.is_empty() && has_advanced {
            range.from = batch.next;
            continue;
        }

        let messages = batch.records.iter().map(|(offset, record)| {
            Message::from_stored_record(call.args[0], query.partition, *offset, record.get())
        });
        return Ok(ReplayResponse {
            records: JsonLinesResponse::serialize_items(messages),
            next: batch.next.max(range.from),
            start: batch.start,
            end: batch.hwm,
            topic_id: batch.topic_id,
        });
    }
}

fn parse_from_time(text: Option<&str>) -> HandlerResult<WallMs> {
    let Some(text) = text.filter(|text| !text.is_empty()) else {
        return Ok(WallMs(0));
    };
    let hint = "write a time as in 2026-11-29T14:30:00Z, or an age as in 2h";
    let refuse = |why| Problem::bad_request(format!("from_time: {why}"), hint);
    parse_timestamp_or_age(text).map(WallMs).map_err(refuse)
}

/// Reads the range as far as it is whole.
///
/// A batch counts its damaged records, but does not say which offsets they had. Compaction leaves
/// gaps too. So a batch with damage is read again, up to its first gap.
async fn read_until_damage(
    call: &HttpCall<'_>,
    mut range: ReplayRange,
    deadline: Instant,
) -> HandlerResult<ReplayBatch> {
    loop {
        let batch = read(call, range, deadline).await?;
        if Offset(0) < range.from && range.from < batch.start {
            let last = batch.start.0 - 1;
            let message = format!("offsets {} to {last} are deleted", range.from);
            return Err(Problem::gone(message, batch.start));
        }
        if batch.skipped == 0 {
            return Ok(batch);
        }

        let mut offsets = batch.records.iter().map(|(offset, _)| *offset);
        let Some(first) = offsets.next() else {
            let message = format!("the records before offset {} are damaged", batch.next);
            return Err(Problem::gone(message, batch.next));
        };
        let followers = (1..).zip(offsets);
        let run = followers.take_while(|(nth, offset)| *offset == first.plus(*nth));
        let run_end = first.plus(1 + run.count() as u64);

        // If the batch ends with its first run, the damage lies before that.
        range.to = if run_end < batch.next { run_end } else { first };
    }
}

async fn read(
    call: &HttpCall<'_>,
    range: ReplayRange,
    deadline: Instant,
) -> HandlerResult<ReplayBatch> {
    let time_left = deadline.saturating_duration_since(Instant::now());
    let wait_ms = u32::try_from(time_left.as_millis()).expect("the wait is capped");
    let api = call.caller_api_session().await?;

    let local_only = false;
    let reading = pin!(api.replay_or_wait(call.args[0], range, local_only, wait_ms));
    let hung_up = async {
        match wait_ms {
            0 => std::future::pending().await,
            _ => call.connection.until_hung_up().await,
        }
    };
    match select(reading, pin!(hung_up)).await {
        Either::Left((batch, _)) => call.count_in_metrics(Counted::Replay, batch),
        // Nobody reads the answer.
        Either::Right(_) => Ok(ReplayBatch::default()),
    }
}
