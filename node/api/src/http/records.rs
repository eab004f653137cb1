//! Routes that produce or consume one record per request, compatible with the Go Narad, and code
//! shared with the batch routes.

use super::bodies::{EmptyResponse, Json, ResponseBody};
use super::call::HttpCall;
use super::idempotency::{IDEMPOTENCY_KEY, dedup_id_from_header};
use super::query::{may_be_empty, parse_duration_ms, parse_lease_ms};
use super::reply::{HandlerResult, Problem, Reply};
use crate::api::disk_wait::ClientSocket;
use crate::api::records::{ConsumeCallParams, ParsedProduceRequest};
use futures::future::Either;
use hyper::body::Bytes;
use narad_base::faults::{self, Quantity};
use narad_base::messages::{DeliveredRecord, LeaseRef, LeaseRequest, ReplayBatch, ReplayRange};
use narad_base::metrics::Call as Counted;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::record::{Extras, Fields};
use narad_shard::placed::ProducedRecordOutcome;
use narad_storage::RecordRef;
use narad_text::json::extras::{self, HeaderValue};
use narad_text::json::input_error::{merge_alias_fields, quote_truncated};
use narad_text::json::payload::{Encoding, encode_text_or_base64};
use narad_wire::convert::trouble_of;
use narad_wire::limits::{BATCH_MAX_BYTES, READ_MAX_BYTES, WAIT_MAX_MS};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
enum Payload {
    Text(String),
    Json(Box<RawValue>),
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Message {
    topic: String,
    partition: u32,
    offset: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<Encoding>,
    /// The record's value as a string. Only `consume` embeds a JSON value as JSON.
    payload: Payload,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_encoding: Option<Encoding>,
    /// The record's time in seconds since 1970.
    timestamp: u64,
    timestamp_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers: Option<BTreeMap<String, HeaderValue>>,
    /// The record is not delivered before this time, in ms since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    at_ms: Option<u64>,
    /// The record's dedup id. Bytes that are not UTF-8 are shown as U+FFFD.
    #[serde(skip_serializing_if = "Option::is_none")]
    dedup_id: Option<String>,
    /// An opaque handle with which to ack, nack or extend the lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    receipt_handle: Option<String>,
    /// Deliveries of the record, this one included.
    #[serde(skip_serializing_if = "Option::is_none")]
    deliveries: Option<u32>,
    /// True if the record may be what kills its workers: run it while holding no other lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    alone: Option<bool>,
}

impl Message {
    pub(super) fn from_stored_record(
        topic: &str,
        partition: u32,
        offset: Offset,
        record: RecordRef<'_>,
    ) -> Self {
        let (key, key_encoding) = record.key.map(encode_text_or_base64).unzip();
        let (payload, payload_encoding) = encode_text_or_base64(record.value);
        Self {
            topic: topic.into(),
            partition,
            offset: offset.0,
            key,
            key_encoding: key_encoding.flatten(),
            payload: Payload::Text(payload),
            payload_encoding,
            timestamp: record.time.0 / 1_000,
            timestamp_ms: record.time.0,
            headers: extras::record_headers_as_json(record.extras),
            at_ms: record.extras.at().map(|at| at.0),
            dedup_id: record
                .extras
                .fields()
                .dedup_id
                .map(|id| String::from_utf8_lossy(id).into()),
            receipt_handle: None,
            deliveries: None,
            alone: None,
        }
    }

    pub(super) fn from_leased_record(topic: &str, delivered: &DeliveredRecord) -> Self {
        let LeaseRef {
            partition,
            offset,
            nonce,
        } = delivered.lease;
        Self {
            receipt_handle: Some(format!("{}:{}:{}", partition.0, offset.0, nonce.0)),
            deliveries: Some(delivered.deliveries),
            alone: delivered.alone.then_some(true),
            ..Self::from_stored_record(topic, partition.0, offset, delivered.record.get())
        }
    }

    pub(super) fn with_delivery_count(self, deliveries: u32) -> Self {
        Self {
            deliveries: Some(deliveries),
            ..self
        }
    }

    pub(super) fn with_json_payload(mut self) -> Self {
        if let (Payload::Text(text), None) = (&self.payload, self.payload_encoding)
            && let Ok(json) = serde_json::from_str(text)
        {
            self.payload = Payload::Json(json);
        }
        self
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Destination {
    /// Records of one key go to one partition.
    key: Option<String>,
    pub(super) partition: Option<u32>,
    /// The time of the records; default: the node's clock.
    timestamp_ms: Option<u64>,
    /// A header of the records, as `NAME=VALUE` or `Name: value`; it may be repeated.
    #[serde(default)]
    header: Vec<String>,
    /// How long to delay the records' delivery, as in `10m`.
    delay: Option<String>,
    /// The records are not delivered before this time: RFC 3339, or seconds or ms since 1970.
    at: Option<String>,
    /// The dedup id of a single record. A repeat of its key and id is dropped within the topic's
    /// window, or with `dedup_until_done` until the record is done.
    dedup_id: Option<String>,
}

impl Destination {
    /// Builds the produce request. Query parameters are the defaults for fields that a record does
    /// not set.
    pub(super) fn build_produce_request(
        &self,
        call: &HttpCall<'_>,
        records: Vec<RecordRef<'_>>,
    ) -> HandlerResult<ParsedProduceRequest> {
        let key = self.key.as_ref().filter(|key| !key.is_empty());
        let key = key.and_then(|_| query_values_as_bytes(call, "key").next());
        let shared_extras = self.extras(call, &records)?;
        // Two records with the same dedup id would make the second a duplicate.
        let mut records_without_id = records
            .iter()
            .filter(|record| !record.extras.has_dedup_id());
        if shared_extras.as_ref().has_dedup_id() && records_without_id.nth(1).is_some() {
            return Err(extras::shared_dedup_id_error().into());
        }

        let merged_extras: Vec<Extras> = match shared_extras.as_ref().is_empty() {
            true => Vec::new(),
            false => {
                let bytes = records.len() * shared_extras.as_ref().cost_bytes();
                faults::check_size_limit(Quantity::BATCH_BYTES, bytes, BATCH_MAX_BYTES)?;
                records
                    .iter()
                    .map(|record| {
                        extras::merge_request_wide_options(record.extras, shared_extras.as_ref())
                    })
                    .collect()
            }
        };

        let records = records
            .into_iter()
            .enumerate()
            .map(|(index, record)| RecordRef {
                key: record.key.or(key.as_deref()),
                time: match record.time {
                    WallMs(0) => WallMs(self.timestamp_ms.unwrap_or(0)),
                    time => time,
                },
                extras: merged_extras
                    .get(index)
                    .map_or(record.extras, Extras::as_ref),
                ..record
            });

        let partition = self.partition.map(PartitionIndex);
        let hops = 0;
        Ok(ParsedProduceRequest::new(
            call.args[0].into(),
            records.collect(),
            partition,
            hops,
        )?)
    }

    fn extras(&self, call: &HttpCall<'_>, records: &[RecordRef<'_>]) -> HandlerResult<Extras> {
        let text_id = self.dedup_id.as_ref();
        let raw_id = text_id.map(|_| query_values_as_bytes(call, "dedup_id").flatten().collect());
        let header_id = dedup_id_from_header(call, records)?;
        let dedup_id = merge_alias_fields([("dedup_id", raw_id), (IDEMPOTENCY_KEY, header_id)])?;
        let fields = Fields {
            dedup_id: dedup_id.as_deref(),
            ..extras::parse_delay_and_due_time(
                (self.delay.as_deref(), None),
                (self.at.as_deref(), None),
            )?
        };

        if self.header.is_empty() && fields == Fields::default() {
            return Ok(Extras::default());
        }

        let raw_headers: Vec<Vec<u8>> = query_values_as_bytes(call, "header")
            .filter(|text| !text.is_empty())
            .collect();
        let headers = raw_headers.iter().map(|text| {
            narad_text::user_input::header(text).ok_or_else(|| {
                let message = format!(
                    "header={} has no value",
                    quote_truncated(&String::from_utf8_lossy(text))
                );
                Problem::bad_request(message, "write header=NAME=VALUE")
            })
        });
        Ok(Extras::new(
            fields,
            headers.collect::<HandlerResult<Vec<_>>>()?.into_iter(),
        ))
    }
}

/// The raw bytes of a query parameter's values, since the parsed strings have lost any bytes that
/// are not UTF-8.
pub(super) fn query_values_as_bytes<'a>(
    call: &'a HttpCall<'_>,
    name: &'a str,
) -> impl Iterator<Item = Vec<u8>> + 'a {
    let pairs = super::query::decode_url_pairs(call.head.uri.query().unwrap_or_default());
    pairs.filter_map(move |(other, value)| value.filter(|_| other == name))
}

/// 202 without a body. A repeat that is dropped has the header `Narad-Duplicate: true`.
pub(super) struct ProduceAcceptedResponse {
    is_duplicate: bool,
}

impl ResponseBody for ProduceAcceptedResponse {
    fn into_reply(self) -> Reply {
        let mut reply = EmptyResponse::<202>.into_reply();
        if self.is_duplicate {
            reply.headers_mut().insert(
                "narad-duplicate",
                hyper::header::HeaderValue::from_static("true"),
            );
        }
        reply
    }

    fn responses(schemas: &mut schemars::SchemaGenerator) -> Vec<(u16, serde_json::Value)> {
        EmptyResponse::<202>::responses(schemas)
    }
}

pub(super) async fn produce(
    call: &HttpCall<'_>,
    destination: Destination,
    body: Bytes,
) -> HandlerResult<ProduceAcceptedResponse> {
    if body.is_empty() {
        return Err(Problem::bad_request(
            "the body is empty",
            "send the record as the body",
        ));
    }

    let record = RecordRef {
        value: &body,
        ..RecordRef::default()
    };
    let request = destination.build_produce_request(call, vec![record])?;
    drop(body);

    let result = call
        .caller_api_session()
        .await?
        .produce(request, Some(call.patience()?))
        .await;
    let mut outcomes = call.count_in_metrics(Counted::Produce, result)?;
    let is_duplicate = match outcomes.pop() {
        Some(ProducedRecordOutcome::Refused(fault)) => return Err((*fault).into()),
        Some(ProducedRecordOutcome::Committed { is_duplicate, .. }) => is_duplicate,
        Some(ProducedRecordOutcome::Accepted) | None => false,
    };
    Ok(ProduceAcceptedResponse { is_duplicate })
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct LeaseParams {
    /// How long to wait for a record, as in `10s`; cut to 60 s.
    wait: Option<String>,
    /// How long the lease lasts; default: the topic's.
    visibility: Option<String>,
    /// Lease only from this partition.
    partition: Option<u32>,
    /// The caller's name in the topic's `consumers`.
    #[schemars(transform = may_be_empty)]
    consumer: Option<String>,
    /// A receipt handle to ack first; empty: none. If that fails, nothing is leased.
    #[schemars(transform = may_be_empty)]
    ack: Option<String>,
    /// `true`: the caller only moves records to another topic, so a `max_leases` below 1024 does
    /// not apply.
    redrive: Option<bool>,
}

impl LeaseParams {
    /// Checks the parameters, before anything is done.
    pub(super) fn request(
        &self,
        call: &HttpCall<'_>,
        max_records: usize,
    ) -> HandlerResult<ConsumeCallParams> {
        Ok(ConsumeCallParams {
            topic: call.args[0].into(),
            until_unreached: false,
            wait_ms: parse_duration_ms("wait", self.wait.as_deref())?,
            consumer: self.consumer.clone().unwrap_or_default(),
            options: LeaseRequest {
                max_records,
                max_bytes: READ_MAX_BYTES,
                visibility_ms: parse_lease_ms("visibility", self.visibility.as_deref())?,
                partition: self.partition.map(PartitionIndex),
                redrive: self.redrive.unwrap_or_default(),
                ..LeaseRequest::default()
            },
        })
    }

    pub(super) async fn lease_records(
        &self,
        call: &HttpCall<'_>,
        request: ConsumeCallParams,
    ) -> HandlerResult<Vec<DeliveredRecord>> {
        let api = call.caller_api_session().await?;
        if let Some(receipt_handle) = self.ack() {
            super::leases::ack_before_consume(call, receipt_handle).await?;
        }

        let options = request.options;
        match call.connection.lease_while_connected(&api, request).await {
            // An error would hide that the ack succeeded. The client's next consume gets the error.
            Err(_) if self.ack().is_some() => Ok(Vec::new()),
            leased => {
                let (topic, records) = leased?;
                call.unreached.set(api.unreached_owners(topic, options));
                call.reports_condition
                    .set(records.is_empty() && trouble_of(api.ctx().condition()).is_some());
                Ok(records)
            }
        }
    }

    pub(super) fn ack(&self) -> Option<&str> {
        self.ack.as_deref().filter(|handle| !handle.is_empty())
    }

    /// Reads the record at an offset. That may lie far beyond the end of the log, where no read
    /// waits, so this polls until the record exists.
    async fn await_record(
        &self,
        call: &HttpCall<'_>,
        partition: u32,
        offset: u64,
    ) -> HandlerResult<ReplayBatch> {
        let visibility_ms = parse_duration_ms("visibility", self.visibility.as_deref())?;
        let has_consumer = self.consumer.as_ref().is_some_and(|name| !name.is_empty());
        for (name, is_given) in [
            ("ack", self.ack().is_some()),
            ("visibility", visibility_ms > 0),
            ("consumer", has_consumer),
            ("redrive", self.redrive == Some(true)),
        ] {
            if is_given {
                return Err(Problem::bad_request(
                    format!("{name} contradicts offset, which reads without a lease"),
                    "leave one of them out",
                ));
            }
        }

        let wait_ms = parse_duration_ms("wait", self.wait.as_deref())?.min(WAIT_MAX_MS);
        let deadline = Instant::now() + Duration::from_millis(wait_ms.into());
        loop {
            let batch = read_one(call, partition, offset).await?;
            let time_left = deadline.saturating_duration_since(Instant::now());
            if offset < batch.hwm.0 || time_left.is_zero() || call.connection.has_hung_up() {
                return Ok(batch);
            }
            glommio::timer::sleep(time_left.min(super::limits::AWAITED_RECORD_POLL_INTERVAL)).await;
        }
    }
}

async fn read_one(call: &HttpCall<'_>, partition: u32, offset: u64) -> HandlerResult<ReplayBatch> {
    let range = ReplayRange {
        partition: PartitionIndex(partition),
        from: Offset(offset),
        from_time: WallMs(0),
        to: Offset(offset.saturating_add(1)),
        max_records: 1,
        max_bytes: READ_MAX_BYTES,
        waiting_only: false,
    };
    call.count_in_metrics(
        Counted::Replay,
        call.caller_api_session()
            .await?
            .replay(call.args[0], range, false)
            .await,
    )
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct ConsumeQuery {
    #[serde(flatten)]
    params: LeaseParams,
    /// With `partition`: read this record, without a lease.
    offset: Option<u64>,
}

pub(super) async fn consume(
    call: &HttpCall<'_>,
    query: ConsumeQuery,
    (): (),
) -> HandlerResult<Either<Json<Message>, EmptyResponse>> {
    let topic = call.args[0];

    let message = match (query.offset, query.params.partition) {
        (None, _) => query
            .params
            .lease_records(call, query.params.request(call, 1)?)
            .await?
            .first()
            .map(|record| Message::from_leased_record(topic, record)),
        (Some(_), None) => {
            return Err(Problem::bad_request(
                "an offset needs a partition",
                "add partition=P",
            ));
        }
        (Some(offset), Some(partition)) => {
            let batch = query.params.await_record(call, partition, offset).await?;
            if batch.records.is_empty() && offset < batch.hwm.0 {
                let condition = if offset < batch.start.0 || batch.skipped == 0 {
                    "deleted"
                } else {
                    "damaged"
                };
                let message = format!("the record at {offset} is {condition}");
                return Err(Problem::gone(message, batch.next));
            }

            batch.records.first().map(|(offset, record)| {
                Message::from_stored_record(topic, partition, *offset, record.get())
            })
        }
    };

    Ok(message.map_or(Either::Right(EmptyResponse), |message| {
        Either::Left(Json(message.with_json_payload()))
    }))
}
