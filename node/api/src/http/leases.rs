//! Acks, nacks, postpones, rejects and extensions, of one lease or of many.

use super::bodies::{BatchItem, BatchRequestBody, EmptyResponse};
use super::call::HttpCall;
use super::limits::CARRIED_ACKS_MAX;
use super::outcomes::{BatchOutcomesResponse, Outcome, build_batch_response};
use super::query::{may_be_empty, parse_lease_ms};
use super::reply::{HandlerResult, Problem};
use narad_base::faults::{Quantity, check_size_limit};
use narad_base::messages::{self, LeaseRef, Settle};
use narad_base::metrics::Call as Counted;
use narad_core::ids::{Nonce, Offset, PartitionIndex};
use narad_shard::consumers::owners::SettleResults;
use narad_text::json::input_error::quote_truncated;
use narad_text::json::line::PRINTED_RECORD_FIELDS;
use narad_wire::error::{ErrorCode, WireFault};
use schemars::JsonSchema;
use serde::Deserialize;

fn lease(receipt_handle: &str) -> HandlerResult<LeaseRef> {
    let parse = || {
        let (partition, rest) = receipt_handle.split_once(':')?;
        let (offset, nonce) = rest.split_once(':')?;
        Some(LeaseRef {
            partition: PartitionIndex(partition.parse().ok()?),
            offset: Offset(offset.parse().ok()?),
            nonce: Nonce(nonce.parse().ok()?),
        })
    };
    parse().ok_or_else(|| {
        let message = format!(
            "a malformed receipt_handle: {}",
            quote_truncated(receipt_handle)
        );
        Problem::bad_request(message, "send it as it was delivered")
    })
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Nack {
    /// How long until the record is delivered again, as in `30s`; default: the topic's retry
    /// backoff, or at once.
    delay: Option<String>,
    /// Why the job has failed; cut to 512 bytes. A dead letter has that of its last delivery.
    #[schemars(transform = may_be_empty)]
    reason: Option<String>,
    /// A stack trace or the like, best sent in the body; cut to 4,096 bytes.
    #[schemars(transform = may_be_empty)]
    detail: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Postpone {
    /// How long until the record is delivered again, as in `30s`; default: 5s.
    delay: Option<String>,
    /// Refused unless empty: a postponed job has not failed, so no reason is kept.
    #[serde(default)]
    #[schemars(transform = may_be_empty)]
    reason: String,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Reject {
    /// Why the job can never succeed; cut to 512 bytes. Its dead letter has it as `narad.reason`.
    #[schemars(transform = may_be_empty)]
    reason: Option<String>,
    /// A stack trace or the like, best sent in the body; cut to 4,096 bytes.
    #[schemars(transform = may_be_empty)]
    detail: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Unread {}

/// A line of `acks`, `nacks`, `postpones`, `rejects`, `unread` or `extends`.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Line {
    receipt_handle: String,
    /// In `nacks` and `rejects`: why this job has failed, in place of the query's reason.
    reason: Option<serde_json::Value>,
    /// In `nacks` and `rejects`: the stack trace of that failure, or the like.
    detail: Option<serde_json::Value>,
}

impl BatchItem for Line {
    const PRINTED_FIELDS: &[&[&str]] = &[PRINTED_RECORD_FIELDS];
}

impl Line {
    fn new(receipt_handle: String) -> Self {
        Self {
            receipt_handle,
            reason: None,
            detail: None,
        }
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Extend {
    /// How long the lease lasts from now on, as in `5m`; default: the topic's.
    visibility: Option<String>,
    /// The consumer name used for the lease, for nodes that have restarted since.
    #[serde(default)]
    #[schemars(transform = may_be_empty)]
    consumer: String,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct Ack {
    /// Absent or `false`: ack. `true` or `1`: extend, with `visibility`. `0`: nack, with `delay`.
    #[serde(default)]
    extend: String,
    #[serde(flatten)]
    longer: Extend,
    #[serde(flatten)]
    later: Nack,
}

/// The parameters of a route that settles leases.
pub(super) trait SettleParams {
    /// An extension by 0 ms stands for the topic's visibility.
    fn how(&self) -> HandlerResult<Settle>;

    /// Whether a delay is given, even one of 0.
    fn names_delay(&self) -> bool {
        false
    }

    /// The consumer name given with a lease extension.
    fn consumer(&self) -> &str {
        ""
    }

    /// Why the jobs have failed; empty if that is not said.
    fn reason(&self) -> &str {
        ""
    }

    /// The stack trace of that failure; empty if there is none.
    fn detail(&self) -> &str {
        ""
    }
}

impl SettleParams for Nack {
    fn how(&self) -> HandlerResult<Settle> {
        let delay_ms = parse_lease_ms("delay", self.delay.as_deref())?.into();
        Ok(Settle::Nack { delay_ms })
    }

    fn names_delay(&self) -> bool {
        self.delay.as_ref().is_some_and(|text| !text.is_empty())
    }

    fn reason(&self) -> &str {
        self.reason.as_deref().unwrap_or_default()
    }

    fn detail(&self) -> &str {
        self.detail.as_deref().unwrap_or_default()
    }
}

impl SettleParams for Postpone {
    fn how(&self) -> HandlerResult<Settle> {
        let delay_ms = parse_lease_ms("delay", self.delay.as_deref().or(Some("5s")))?.into();
        Ok(Settle::Postpone { delay_ms })
    }

    fn reason(&self) -> &str {
        &self.reason
    }
}

impl SettleParams for Reject {
    fn how(&self) -> HandlerResult<Settle> {
        Ok(Settle::Reject)
    }

    fn reason(&self) -> &str {
        self.reason.as_deref().unwrap_or_default()
    }

    fn detail(&self) -> &str {
        self.detail.as_deref().unwrap_or_default()
    }
}

impl SettleParams for Unread {
    fn how(&self) -> HandlerResult<Settle> {
        Ok(Settle::Undeliver)
    }
}

impl Extend {
    fn extension(&self) -> HandlerResult<Settle> {
        let visibility_ms = parse_lease_ms("visibility", self.visibility.as_deref())?.into();
        Ok(Settle::Extend { visibility_ms })
    }
}

impl SettleParams for Extend {
    fn consumer(&self) -> &str {
        &self.consumer
    }

    /// Other queues release a record for a visibility of 0, but `ack?extend=true` must keep
    /// treating 0 as the topic's default.
    fn how(&self) -> HandlerResult<Settle> {
        let is_given = self.visibility.is_some();
        match self.extension()? {
            Settle::Extend { visibility_ms: 0 } if is_given => Err(Problem::bad_request(
                "a lease cannot be extended by a visibility of 0",
                "nack gives the record back; without visibility, the topic's counts",
            )),
            how => Ok(how),
        }
    }
}

impl SettleParams for Ack {
    fn consumer(&self) -> &str {
        &self.longer.consumer
    }

    fn how(&self) -> HandlerResult<Settle> {
        let hint = "extend is false to ack, true or 1 to extend, 0 to give back; visibility and consumer go with extend=true, delay with extend=0";
        let how = match (
            self.extend.as_str(),
            narad_text::user_input::parse_boolean(&self.extend),
        ) {
            ("0", _) => self.later.how()?,
            ("", _) | (_, Some(false)) => Settle::Ack,
            (_, Some(true)) => self.longer.extension()?,
            (other, None) => {
                let message = format!(
                    "extend={} is neither true, false nor 0",
                    quote_truncated(other)
                );
                return Err(Problem::bad_request(message, hint));
            }
        };

        if self.longer.visibility.is_some() && !matches!(how, Settle::Extend { .. }) {
            return Err(Problem::bad_request("visibility needs extend=true", hint));
        }
        if self.later.delay.is_some() && !matches!(how, Settle::Nack { .. }) {
            return Err(Problem::bad_request("delay needs extend=0", hint));
        }
        if !self.longer.consumer.is_empty() && !matches!(how, Settle::Extend { .. }) {
            return Err(Problem::bad_request("consumer needs extend=true", hint));
        }
        Ok(how)
    }

    fn names_delay(&self) -> bool {
        self.later.names_delay()
    }

    fn reason(&self) -> &str {
        self.later.reason()
    }

    fn detail(&self) -> &str {
        self.later.detail()
    }
}

/// The action with the line's own reason and detail, or else with the query's. Only a nack or a
/// reject may have them.
fn action_for(
    how: Settle,
    verdict: &impl SettleParams,
    line: Option<&Line>,
) -> Result<messages::SettleAction, WireFault> {
    let text = narad_text::json::scalar::json_to_unquoted_text;
    let reason = line.and_then(|line| line.reason.clone()).map(text);
    let detail = line.and_then(|line| line.detail.clone()).map(text);

    let reason = reason.as_deref().unwrap_or(verdict.reason());
    messages::SettleAction::new(how, reason, detail.as_deref().unwrap_or(verdict.detail()))
}

/// Settles the leases that `lines` name, and returns a result for each.
async fn settle(
    call: &HttpCall<'_>,
    params: &impl SettleParams,
    lines: &[Line],
) -> HandlerResult<SettleResults> {
    let mut how = params.how()?;
    let api = call.caller_api_session().await?;
    let topic = call.args[0];
    let leases = lines.iter().map(|line| lease(&line.receipt_handle));
    let mut leases = leases.collect::<HandlerResult<Vec<_>>>()?.into_iter();

    let metric = match &mut how {
        Settle::Ack | Settle::AckInTime => Counted::Ack,
        // The owner takes a delay of 0 for the topic's backoff, so an explicit 0 becomes 1 ms if
        // the topic has one.
        Settle::Nack { delay_ms } if *delay_ms == 0 && params.names_delay() => {
            let backoff = api.lease_settings(topic).await?.retry_backoff;
            *delay_ms = backoff.is_some().into();
            Counted::Nack
        }
        Settle::Nack { .. } | Settle::Undeliver | Settle::Abandon => Counted::Nack,
        Settle::Postpone { .. } => Counted::Postpone,
        Settle::Reject => Counted::Reject,
        Settle::Extend { visibility_ms } => {
            if *visibility_ms == 0 {
                *visibility_ms = api.lease_settings(topic).await?.visibility_ms;
            }
            Counted::Extend
        }
    };

    let is_failure = matches!(how, Settle::Nack { .. } | Settle::Reject);
    if !is_failure {
        // Only the first line's action is sent, so a later line's reason would be dropped.
        for line in lines {
            action_for(how, params, Some(line))?;
        }
    }

    let has_same_cause = |line: &Line, next: &Line| {
        !is_failure || (line.reason == next.reason && line.detail == next.detail)
    };
    // A call carries one reason and detail, so each run of lines that share them takes its own.
    // Without any lines one call is still made, which checks the caller and the topic.
    let empty_run = lines.is_empty().then_some(lines);
    let mut settled = Vec::with_capacity(lines.len());
    for run in lines.chunk_by(has_same_cause).chain(empty_run) {
        let action = action_for(how, params, run.first())?;
        let leases = leases.by_ref().take(run.len()).collect();
        let local_only = false;
        let settling =
            api.settle_or_extend_leases(topic, action, leases, local_only, params.consumer());
        settled.extend(call.count_in_metrics(metric, settling.await)?);
    }

    let explained = settled
        .into_iter()
        .map(|result| result.map_err(|fault| gone(fault, topic)));
    Ok(explained.collect())
}

/// Rewrites errors about a receipt handle's partition or topic incarnation: the handle is opaque,
/// so the client cannot correct those.
fn gone(fault: WireFault, topic: &str) -> WireFault {
    match fault.code {
        ErrorCode::StaleLease => WireFault {
            message: format!(
                "topic {topic} has no such lease: it has ended, or it is another topic's"
            ),
            ..fault
        },
        ErrorCode::UnknownPartition | ErrorCode::UnknownTopic => WireFault::new(
            ErrorCode::StaleLease,
            format!("there is no such lease: {}", fault.message),
        )
        .hint("it is of another topic, or of a deleted one; do not send it again"),
        _ => fault,
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct One<V> {
    receipt_handle: String,
    #[serde(flatten)]
    verdict: V,
}

pub(super) async fn one<V: SettleParams>(
    call: &HttpCall<'_>,
    query: One<V>,
    (): (),
) -> HandlerResult<EmptyResponse> {
    let line = Line::new(query.receipt_handle);
    let mut settled = settle(call, &query.verdict, &[line]).await?;
    settled.pop().transpose()?;
    Ok(EmptyResponse)
}

/// Gives each handle the result that it would get alone, so a malformed one fails no other.
pub(super) async fn settle_each(
    call: &HttpCall<'_>,
    verdict: &Ack,
    handles: Vec<String>,
) -> HandlerResult<Vec<HandlerResult<()>>> {
    let mut results = Vec::new();
    let mut lines = Vec::new();
    for handle in handles {
        let parsed = lease(&handle).map(drop);
        if parsed.is_ok() {
            lines.push(Line::new(handle));
        }
        results.push(parsed);
    }

    let settled = settle(call, verdict, &lines).await?;
    let well_formed = results.iter_mut().filter(|result| result.is_ok());
    for (result, outcome) in well_formed.zip(settled) {
        *result = outcome.map_err(Problem::from);
    }
    Ok(results)
}

/// Performs the ack that is piggybacked on a consume request.
pub(super) async fn ack_before_consume(
    call: &HttpCall<'_>,
    receipt_handle: &str,
) -> HandlerResult<()> {
    let api = call.caller_api_session().await?;
    let topic = call.args[0];
    let acking = api.settle_or_extend_leases(
        topic,
        Settle::Ack.into(),
        vec![lease(receipt_handle)?],
        false,
        "",
    );
    let acked = acking.await.and_then(|mut settled| {
        settled
            .pop()
            .unwrap_or(Ok(()))
            .map_err(|fault| gone(fault, topic))
    });
    // Count only a failed ack here. Otherwise the metrics count the call when it leases.
    acked.or_else(|fault| call.count_in_metrics(Counted::Consume, Err(fault)))
}

/// Performs the acks that a request for leases carries. Returns a letter for each: `d` if it is
/// done, `g` if its lease is gone, and `r` if it must be repeated.
pub(super) async fn ack_before_leases(call: &HttpCall<'_>, handles: &str) -> HandlerResult<String> {
    let count = handles.split(',').count();
    check_size_limit(
        Quantity::Named("the number of acks"),
        count,
        CARRIED_ACKS_MAX,
    )?;
    let leases = handles.split(',').map(lease);
    let leases = leases.collect::<HandlerResult<Vec<_>>>()?;

    let api = call.caller_api_session().await?;
    let topic = call.args[0];
    let action = messages::SettleAction {
        is_carried: true,
        ..Settle::Ack.into()
    };
    let acking = api.settle_or_extend_leases(topic, action, leases, false, "");
    let acked = acking
        .await
        .or_else(|fault| call.count_in_metrics(Counted::Consume, Err(fault)));

    let letter =
        |result: Result<(), WireFault>| match result.map_err(|fault| gone(fault, topic).code) {
            Ok(()) => 'd',
            Err(ErrorCode::StaleLease) => 'g',
            Err(_) => 'r',
        };
    Ok(acked?.into_iter().map(letter).collect())
}

pub(super) async fn many<V: SettleParams>(
    call: &HttpCall<'_>,
    verdict: V,
    body: BatchRequestBody<Line>,
) -> HandlerResult<BatchOutcomesResponse> {
    let lines = body.parse_items().or_else(|why| {
        let has_failed = matches!(verdict.how(), Ok(Settle::Nack { .. } | Settle::Reject));
        let mended = has_failed.then(|| body.with_repaired_text()).flatten();
        mended.map_or(Err(why), |body| body.parse_items())
    })?;
    drop(body);
    let settled = settle(call, &verdict, &lines).await?;
    let outcomes = settled.into_iter().map(|result| match result {
        Ok(()) => Outcome::Done { ok: true },
        Err(fault) => Outcome::Refused {
            error: fault.into(),
        },
    });
    build_batch_response(outcomes.collect())
}
