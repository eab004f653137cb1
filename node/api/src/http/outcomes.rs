//! The HTTP response to a batch request: one JSON result line for each request line.

use super::bodies::JsonLinesResponse;
use super::reply::{HandlerResult, Problem};
use futures::future::Either;
use schemars::JsonSchema;
use serde::Serialize;

/// The result for the request line at the same position.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub(super) enum Outcome {
    Stored {
        partition: u32,
        offset: u64,
        /// True if the record duplicates the one at this offset, and was not stored again.
        #[serde(skip_serializing_if = "Option::is_none")]
        duplicate: Option<bool>,
    },
    /// Success without an offset: a lease was settled, or a record is durable and on its way to its
    /// owner.
    Done {
        ok: bool,
    },
    Refused {
        error: Problem,
    },
}

/// The response to a batch: HTTP 207 if some lines were refused. If all were, the first error is
/// sent instead.
pub(super) type BatchOutcomesResponse =
    Either<JsonLinesResponse<Outcome>, JsonLinesResponse<Outcome, 207>>;

pub(super) fn build_batch_response(outcomes: Vec<Outcome>) -> HandlerResult<BatchOutcomesResponse> {
    let refused = outcomes
        .iter()
        .filter(|outcome| matches!(outcome, Outcome::Refused { .. }))
        .count();
    match outcomes.first() {
        Some(Outcome::Refused { error }) if refused == outcomes.len() => Err(error.clone()),
        _ if refused > 0 => Ok(Either::Right(JsonLinesResponse::serialize_items(outcomes))),
        _ => Ok(Either::Left(JsonLinesResponse::serialize_items(outcomes))),
    }
}
