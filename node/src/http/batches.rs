//! Batch routes that produce, lease or replay many records per request, as JSON lines.

use super::bodies::{Batch, Lines};
use super::call::Call;
use super::line::{DecodedRecord, NewRecord};
use super::outcomes::{Outcome, Outcomes, answer};
use super::records::{self, Destination, LeaseParams, Message};
use super::reply::HandlerResult;
use crate::shard::placed::RecordOutcome;
use schemars::JsonSchema;
use serde::Deserialize;

pub(super) async fn produce(
    call: &Call<'_>,
    to: Destination,
    body: Batch<NewRecord<'static>>,
) -> HandlerResult<Outcomes> {
    let decoded = (1..)
        .zip(body.parse::<NewRecord<'_>>()?)
        .map(|(number, line)| {
            line.decode(to.partition)
                .map_err(|why| why.with_location(format_args!("object {number}")))
        });
    let decoded = decoded.collect::<Result<Vec<_>, _>>()?;
    let request = to.request(call, decoded.iter().map(DecodedRecord::as_ref).collect())?;
    drop(decoded);
    drop(body);
    let placed = call.count_in_metrics(
        crate::metrics::Call::Produce,
        call.api().await?.produce(request).await,
    )?;
    let outcomes = placed.into_iter().map(|one| match one {
        RecordOutcome::Committed {
            partition,
            offset,
            is_duplicate,
        } => Outcome::Stored {
            partition: partition.0,
            offset: offset.0,
            duplicate: is_duplicate.then_some(true),
        },
        RecordOutcome::Accepted => Outcome::Done { ok: true },
        RecordOutcome::Refused(fault) => Outcome::Refused {
            error: (*fault).into(),
        },
    });
    answer(outcomes.collect())
}

const fn default_max() -> usize {
    100
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct LeasesQuery {
    #[serde(flatten)]
    params: LeaseParams,
    /// Most records to lease; capped at 10,000.
    #[serde(default = "default_max")]
    max: usize,
}

pub(super) async fn consume(
    call: &Call<'_>,
    query: LeasesQuery,
    (): (),
) -> HandlerResult<Lines<Message>> {
    let leased = query.params.lease(call, query.max).await?;
    Ok(Lines::write(
        leased.iter().map(|one| Message::leased(call.args[0], one)),
    ))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct ReplayQuery {
    partition: u32,
    /// The first offset. The response is empty only at the end of the partition.
    #[serde(default)]
    offset: u64,
    /// Most records to read; capped at 10,000.
    #[serde(default = "default_max")]
    max: usize,
}

pub(super) async fn replay(
    call: &Call<'_>,
    mut query: ReplayQuery,
    (): (),
) -> HandlerResult<Lines<Message>> {
    loop {
        let batch = records::read(call, query.partition, query.offset..u64::MAX, query.max).await?;
        // Read on past damaged records, since an empty response means the end of the partition.
        if !batch.records.is_empty() || batch.next.0 <= query.offset {
            return Ok(Lines::write(batch.records.iter().map(
                |(offset, record)| {
                    Message::read(call.args[0], query.partition, *offset, record.get())
                },
            )));
        }
        query.offset = batch.next.0;
    }
}
