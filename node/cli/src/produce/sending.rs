//! Sends one batch of `narad produce`, with its retries.

use super::ProduceArgs;
use super::unconfirmed::{FailedRecord, UnconfirmedRecords};
use crate::connect::CliSession;
use crate::error::CliError;
use crate::terminal::interrupt::Interrupt;
use futures::future::join_all;
use narad_core::backoff::Doubling;
use narad_core::ids::PartitionIndex;
use narad_core::record::Record;
use narad_wire::client::{Produced, RoundRobinProducer, Stored};
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::runtime::Tokio;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long a batch is retried after transient errors, unless `--timeout` is given.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);
/// Extra wait for the last call after the retry deadline. Aborting the call would leave its outcome
/// unknown.
const LAST_ANSWER: Duration = Duration::from_millis(500);
/// After retrying for this long, the command prints the error and keeps retrying.
const TELL_AFTER: Duration = Duration::from_secs(10);
/// The pauses before a batch is sent again.
const BACKOFF: Doubling = Doubling::from_ms(50, 1_000);

/// The outcome of producing one batch, or several.
#[derive(Debug, Default)]
pub(super) struct Sent {
    pub committed: u64,
    pub accepted: u64,
    pub duplicates: u64,
    pub bytes: u64,
    pub sent_again: u64,
    pub unconfirmed: UnconfirmedRecords,
}

impl Sent {
    /// The records that were confirmed.
    pub(super) const fn records(&self) -> u64 {
        self.committed + self.accepted
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.committed += other.committed;
        self.accepted += other.accepted;
        self.duplicates += other.duplicates;
        self.bytes += other.bytes;
        self.sent_again += other.sent_again;
        self.unconfirmed.merge(other.unconfirmed);
    }
}

/// Produces a batch of numbered records at their owners. Returns the numbers of those that were not
/// confirmed too.
pub(super) async fn send(
    session: &CliSession,
    round_robin: &RoundRobinProducer<Tokio>,
    args: &ProduceArgs,
    records: Vec<(u64, Record)>,
    interrupt: Interrupt,
) -> (Sent, BTreeSet<u64>) {
    let parts = round_robin.split_by_owner(records).into_iter();
    let calls = parts.map(async |(producer, mut part)| {
        let sent = send_part(session, &producer, args, &mut part, interrupt.clone()).await;
        (sent, part)
    });

    let mut total = Sent::default();
    let mut unconfirmed_numbers = BTreeSet::new();
    for (sent, left) in join_all(calls).await {
        total.merge(sent);
        unconfirmed_numbers.extend(left.iter().map(|(number, _)| *number));
    }
    (total, unconfirmed_numbers)
}

/// Produces records in one call, and sends those with transient errors again until the time is up.
/// The records that were not confirmed remain in `records`.
async fn send_part(
    session: &CliSession,
    round_robin: &RoundRobinProducer<Tokio>,
    args: &ProduceArgs,
    records: &mut Vec<(u64, Record)>,
    mut interrupt: Interrupt,
) -> Sent {
    let mut sent = Sent::default();
    let began = Instant::now();
    let patience = session.timeout.unwrap_or(GIVE_UP_AFTER);
    let mut failures = 0;
    let mut has_reported_retry = false;
    let mut previous_error = None;
    let mut maybe_stored = BTreeSet::new();
    let deadline = began + patience + LAST_ANSWER;
    let round_robin = round_robin.with_deadline(deadline);

    loop {
        let call = attempt(&round_robin, args, records, previous_error.is_none());
        // The call ends by itself, but a lookup of the owners before it does not know the deadline.
        let call = tokio::time::timeout_at((deadline + LAST_ANSWER).into(), call);
        let Some(response) = interrupt.run_with_grace_period(call).await else {
            break;
        };

        let errors = match response.unwrap_or(Err(WireError::timeout(patience))) {
            Ok(results) => take_results(records, results, &mut sent),
            Err(WireError::Timeout { .. }) if began.elapsed() >= patience => {
                vec![unanswered(patience, previous_error); records.len()]
            }
            Err(error) => vec![error; records.len()],
        };
        if errors.is_empty() {
            return sent;
        }

        // The refusal of a later attempt says nothing about one whose answer was lost.
        for ((number, _), error) in records.iter().zip(&errors) {
            if error.outcome_unknown() {
                maybe_stored.insert(*number);
            }
        }

        let error = errors[0].clone();
        failures += 1;
        let wait = retry_wait(BACKOFF.wait(failures), &error);
        if !errors.iter().all(WireError::is_transient) || began.elapsed() + wait >= patience {
            for (&(number, _), error) in records.iter().zip(errors) {
                sent.unconfirmed.failed.push(FailedRecord {
                    number,
                    error,
                    may_be_stored: maybe_stored.contains(&number),
                });
            }
            return sent;
        }

        if began.elapsed() >= TELL_AFTER && !session.json && !has_reported_retry {
            has_reported_retry = true;
            stderr_line!("narad: record {} is sent again: {error}", records[0].0);
        }
        if interrupt.interruptible_sleep(wait).await {
            break;
        }

        // That attempt may have been stored, and only a dedup id keeps a record from being
        // stored twice.
        if error.outcome_unknown() {
            let without_ids = records
                .iter()
                .filter(|(_, record)| record.extras.dedup_id().is_none());
            sent.sent_again += without_ids.count() as u64;
        }
        previous_error = Some(error);
    }
    // Only a signal breaks the loop.
    sent.unconfirmed.in_doubt_from = Some(records[0].0);
    sent
}

/// After `busy`, follows the node's advice, with jitter so that batches do not return together.
fn retry_wait(pause: Duration, error: &WireError) -> Duration {
    let Some(fault) = error.fault().filter(|fault| fault.code == ErrorCode::Busy) else {
        return pause;
    };
    let advised = Duration::from_millis(fault.retry_after_ms.into());
    advised
        .clamp(pause, BACKOFF.longest)
        .mul_f64(rand::random_range(1.0..1.5))
}

/// Sends a batch once. Before that, the first attempt draws the ids of `--auto-dedup`.
async fn attempt(
    round_robin: &RoundRobinProducer<Tokio>,
    args: &ProduceArgs,
    records: &mut [(u64, Record)],
    is_first: bool,
) -> Result<Vec<Result<Stored, WireFault>>, WireError> {
    let mut batch: Vec<Record> = records.iter().map(|(_, record)| record.clone()).collect();
    if let Some(partition) = args.partition.map(PartitionIndex) {
        return round_robin.produce_to_partition(&batch, partition).await;
    }
    if !args.auto_dedup || !is_first {
        return round_robin.produce_once(&batch).await;
    }

    // Retries must have the same ids. None follows if this future is dropped.
    let response = round_robin.produce_with_dedup_ids(&mut batch).await;
    for ((_, record), with_id) in records.iter_mut().zip(batch) {
        *record = with_id;
    }
    response
}

/// The error for a call aborted at the deadline. `before` is the previous attempt's error, which
/// may give the cause.
fn unanswered(patience: Duration, before: Option<WireError>) -> WireError {
    let timeout = WireError::timeout(patience);
    before.map(CliError::from).map_or(timeout.clone(), |cause| {
        let message = format!("{timeout}; before that: {}", cause.message);
        WireFault::new(ErrorCode::Timeout, message)
            .hint(cause.hint)
            .into()
    })
}

/// Removes the confirmed records from a batch, and returns the errors of the refused ones that
/// remain.
fn take_results(
    records: &mut Vec<(u64, Record)>,
    results: Vec<Result<Stored, WireFault>>,
    sent: &mut Sent,
) -> Vec<WireError> {
    let mut results = results.into_iter();
    let mut errors = Vec::new();
    records.retain(
        |(_, record)| match results.next().expect("the client has counted them") {
            Ok(produced) => {
                sent.duplicates += u64::from(produced.is_duplicate);
                match produced.place {
                    Produced::Committed { .. } => sent.committed += 1,
                    Produced::Accepted => sent.accepted += 1,
                }
                sent.bytes += record.bytes() as u64;
                false
            }
            Err(fault) => {
                errors.push(fault.into());
                true
            }
        },
    );
    errors
}
