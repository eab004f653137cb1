//! The answer to a batch: one line for each line that was sent.

use super::bodies::Lines;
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
    /// A settled lease, or a durable record on its way to the partition's owner.
    Done {
        ok: bool,
    },
    Refused {
        error: Problem,
    },
}

/// 207 if some lines were refused. If all were, the first refusal is the answer.
pub(super) type Outcomes = Either<Lines<Outcome>, Lines<Outcome, 207>>;

pub(super) fn answer(outcomes: Vec<Outcome>) -> HandlerResult<Outcomes> {
    let refused = outcomes
        .iter()
        .filter(|one| matches!(one, Outcome::Refused { .. }))
        .count();
    match outcomes.first() {
        Some(Outcome::Refused { error }) if refused == outcomes.len() => Err(error.clone()),
        _ if refused > 0 => Ok(Either::Right(Lines::write(outcomes))),
        _ => Ok(Either::Left(Lines::write(outcomes))),
    }
}
