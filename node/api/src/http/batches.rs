//! Batch routes that produce or lease many records per request, as JSON lines.

use super::bodies::{BatchRequestBody, JsonLinesResponse, ResponseBody};
use super::call::HttpCall;
use super::outcomes::{BatchOutcomesResponse, Outcome, build_batch_response};
use super::query::may_be_empty;
use super::records::{Destination, LeaseParams, Message};
use super::reply::{HandlerResult, Problem, Reply};
use narad_shard::placed::ProducedRecordOutcome;
use narad_text::json::line::{DecodedJsonRecord, NewRecord};
use schemars::JsonSchema;
use serde::Deserialize;

pub(super) async fn produce(
    call: &HttpCall<'_>,
    destination: Destination,
    body: BatchRequestBody<NewRecord<'static>>,
) -> HandlerResult<BatchOutcomesResponse> {
    let records = (1..)
        .zip(body.parse_items::<NewRecord<'_>>()?)
        .map(|(number, line)| {
            line.decode_json_fields(destination.partition)
                .map_err(|why| why.with_location(format_args!("object {number}")))
        });
    let records = records.collect::<Result<Vec<_>, _>>()?;

    let request = destination.build_produce_request(
        call,
        records.iter().map(DecodedJsonRecord::as_ref).collect(),
    )?;
    // The request has its own copy, so these need not stay in memory while it waits.
    drop(records);
    drop(body);

    let results = call.count_in_metrics(
        narad_base::metrics::Call::Produce,
        call.caller_api_session()
            .await?
            .produce(request, Some(call.patience()?))
            .await,
    )?;

    let outcomes = results.into_iter().map(|outcome| match outcome {
        ProducedRecordOutcome::Committed {
            partition,
            offset,
            is_duplicate,
        } => Outcome::Stored {
            partition: partition.0,
            offset: offset.0,
            duplicate: is_duplicate.then_some(true),
        },
        ProducedRecordOutcome::Accepted => Outcome::Done { ok: true },
        ProducedRecordOutcome::Refused(fault) => Outcome::Refused {
            error: (*fault).into(),
        },
    });
    build_batch_response(outcomes.collect())
}

pub(super) const fn default_max() -> usize {
    100
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct LeasesQuery {
    #[serde(flatten)]
    params: LeaseParams,
    /// Most records to lease; capped at 10,000.
    #[serde(default = "default_max")]
    #[schemars(range(min = 1))]
    max: usize,
    /// After `max` records, up to so many more (256 at most) for a worker that starts them within
    /// milliseconds. Only first deliveries come so, and none to a call that had to wait.
    #[serde(default)]
    ahead: usize,
    /// Up to 1,000 receipt handles to ack first, with commas between them. The response header
    /// `Narad-Acks` has a letter for each: `d` for done, `g` for a lease that is gone, or `r` for
    /// an ack to repeat. Without that header, repeat them all.
    #[serde(default)]
    #[schemars(transform = may_be_empty)]
    acks: String,
}

/// The leased records, and the results of the acks that their request has carried.
pub(super) struct LeasesResponse {
    records: JsonLinesResponse<Message>,
    acks: Option<String>,
}

impl ResponseBody for LeasesResponse {
    fn into_reply(self) -> Reply {
        let mut reply = self.records.into_reply();
        if let Some(letters) = self.acks {
            let value = letters.parse().expect("letters are printable");
            reply.headers_mut().insert("narad-acks", value);
        }
        reply
    }

    fn responses(schemas: &mut schemars::SchemaGenerator) -> Vec<(u16, serde_json::Value)> {
        JsonLinesResponse::<Message>::responses(schemas)
    }
}

pub(super) async fn consume(
    call: &HttpCall<'_>,
    query: LeasesQuery,
    (): (),
) -> HandlerResult<LeasesResponse> {
    let mut request = query.params.request(call, query.max)?;
    request.options.ahead = query.ahead;

    let acks = match (query.acks.as_str(), query.params.ack()) {
        ("", _) => None,
        (handles, None) => Some(super::leases::ack_before_leases(call, handles).await?),
        (_, Some(_)) => {
            let hint = "put that handle into acks";
            return Err(Problem::bad_request("ack is not taken beside acks", hint));
        }
    };

    let leased = match query.params.lease_records(call, request).await {
        // An error would hide the acks' results. The client's next request gets the error.
        Err(_) if acks.is_some() => Vec::new(),
        leased => leased?,
    };

    let messages = leased
        .iter()
        .map(|record| Message::from_leased_record(call.args[0], record));
    Ok(LeasesResponse {
        records: JsonLinesResponse::serialize_items(messages),
        acks,
    })
}
