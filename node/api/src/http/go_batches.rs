//! The Go Narad's batch forms of produce, consume and ack, which are served under `/go` only.

use super::bodies::{Json, NoQuery, RequestBody};
use super::call::HttpCall;
use super::go::status_for_go_client;
use super::leases::{self, Ack};
use super::limits::{BATCH_BODY_MAX_BYTES, GO_LEASES_MAX, GO_MESSAGES_MAX};
use super::records::{LeaseParams, Message, query_values_as_bytes};
use super::reply::{HandlerResult, Problem, Reply, empty_response, json_response};
use crate::api::whole_batch::BatchMessage;
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::body::Bytes;
use narad_base::metrics::Call as Counted;
use narad_core::ids::PartitionIndex;
use narad_text::json::fields::body_as_utf8;
use narad_text::json::options::AcceptedFieldNames;
use schemars::JsonSchema;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

/// Whether a request to a route for one record asks for that route's batch form.
pub(super) fn asks_for_batch(call: &HttpCall<'_>, route: &str, body: &[u8]) -> bool {
    match route {
        "/v1/topics/{topic}/consume" => query_values_as_bytes(call, "max").next().is_some(),
        "/v1/topics/{topic}/ack" if !body.is_empty() => {
            serde_json::from_slice(body).is_ok_and(|body: Value| body["receipt_handles"].is_array())
        }
        _ => false,
    }
}

fn check_count(what: &str, count: usize, max: usize) -> HandlerResult<()> {
    if (1..=max).contains(&count) {
        return Ok(());
    }

    let message = format!("{what} must be 1 to {max}");
    let hint = match count {
        0 => "use at least 1, or leave out the request",
        _ => "use several smaller requests",
    };
    Err(Problem::bad_request(message, hint))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewMessage<'a> {
    #[serde(borrow)]
    payload: &'a RawValue,
    payload_encoding: Option<String>,
    key: Option<String>,
    key_encoding: Option<String>,
    partition: Option<u32>,
}

impl NewMessage<'_> {
    fn decode(self) -> Result<BatchMessage, String> {
        // Unlike in our own batches, a string without an encoding keeps its quotes.
        let payload = match self.payload_encoding.as_deref() {
            None | Some("") => self.payload.get().to_owned(),
            Some(_) => serde_json::from_str(self.payload.get())
                .map_err(|_| "an encoded payload must be a string")?,
        };
        let value = decode_field("payload", payload, self.payload_encoding)?;
        if value.is_empty() {
            return Err("the payload is empty".into());
        }

        let key = decode_field("key", self.key.unwrap_or_default(), self.key_encoding)?;
        Ok(BatchMessage {
            partition: self.partition.map(PartitionIndex),
            key: (!key.is_empty()).then_some(key),
            value,
        })
    }
}

fn decode_field(name: &str, text: String, encoding: Option<String>) -> Result<Vec<u8>, String> {
    match encoding.as_deref() {
        None | Some("") => Ok(text.into_bytes()),
        Some("base64") => BASE64_STANDARD
            .decode(text)
            .map_err(|why| format!("the {name} is not base64: {why}")),
        Some(_) => Err(format!("{name}_encoding can only be base64")),
    }
}

/// Decodes a list of messages. It stops at their limit, and names the one that is invalid.
struct MessageList;

impl<'de> Visitor<'de> for MessageList {
    type Value = Vec<BatchMessage>;

    fn expecting(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("an array of messages")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut messages = Vec::new();
        for index in 0..=GO_MESSAGES_MAX {
            let decoded = match items.next_element::<NewMessage<'de>>() {
                Ok(None) => return Ok(messages),
                Ok(Some(message)) => message.decode(),
                Err(why) => Err(why.to_string()),
            };
            messages.push(decoded.map_err(|why| Error::custom(format!("message {index}: {why}")))?);
        }

        Err(Error::custom(format!(
            "more than {GO_MESSAGES_MAX} messages"
        )))
    }
}

fn message_list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<BatchMessage>, D::Error> {
    from.deserialize_seq(MessageList)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NewMessages {
    #[serde(deserialize_with = "message_list")]
    messages: Vec<BatchMessage>,
}

impl RequestBody for NewMessages {
    const MAX_BYTES: Option<usize> = Some(BATCH_BODY_MAX_BYTES);

    fn read(body: Bytes, _: &AcceptedFieldNames) -> HandlerResult<Self> {
        let text = body_as_utf8(&body).map_err(|why| why.with_location("the body"))?;
        serde_json::from_str(text).map_err(|why| {
            let mut problem = Problem::unparsable_request("the body", why);
            problem.hint = "nothing is stored; correct the batch, and send it again".into();
            problem
        })
    }

    fn content(_: &mut schemars::SchemaGenerator) -> Value {
        Value::Null
    }
}

pub(super) async fn produce(
    call: &HttpCall<'_>,
    _: NoQuery,
    body: NewMessages,
) -> HandlerResult<Reply> {
    let count = body.messages.len();
    check_count("the number of messages", count, GO_MESSAGES_MAX)?;

    let api = call.caller_api_session().await?;
    let stored = api
        .produce_whole_batch(call.args[0], body.messages, call.patience()?)
        .await;
    call.count_in_metrics(Counted::Produce, stored)?;

    Ok(json_response(202, &json!({ "accepted": count })))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct ConsumeQuery {
    #[serde(flatten)]
    params: LeaseParams,
    max: usize,
    offset: Option<u64>,
}

#[derive(Serialize)]
struct LeasedMessages {
    messages: Vec<Message>,
}

pub(super) async fn consume(
    call: &HttpCall<'_>,
    query: ConsumeQuery,
    (): (),
) -> HandlerResult<Reply> {
    check_count("max", query.max, GO_LEASES_MAX)?;
    if query.offset.is_some() {
        return Err(Problem::bad_request(
            "max contradicts offset, which reads one record",
            "leave one of them out",
        ));
    }

    let request = query.params.request(call, query.max)?;
    let leased = query.params.lease_records(call, request).await?;
    if leased.is_empty() {
        return Ok(empty_response(204));
    }

    let mut messages = Vec::new();
    for record in &leased {
        messages.push(Message::from_leased_record(call.args[0], record).with_json_payload());
    }
    Ok(json_response(200, &LeasedMessages { messages }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Handles {
    receipt_handles: Vec<String>,
}

pub(super) async fn ack(
    call: &HttpCall<'_>,
    verdict: Ack,
    Json(body): Json<Handles>,
) -> HandlerResult<Reply> {
    let handles = body.receipt_handles;
    check_count(
        "the number of receipt_handles",
        handles.len(),
        GO_LEASES_MAX,
    )?;

    let mut results = Vec::new();
    for result in &leases::settle_each(call, &verdict, handles).await? {
        results.push(match result {
            Ok(()) => json!({ "status": 204 }),
            Err(problem) => json!({
                "status": status_for_go_client(call, problem.status),
                "error": problem.message,
            }),
        });
    }
    Ok(json_response(200, &json!({ "results": results })))
}
