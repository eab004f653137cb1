//! Tells which records of a produce were not confirmed, and why.

use crate::error::{CliError, CliResult};
use narad_wire::error::{ErrorCode, WireError, code_name};

/// Most reasons in one error message, and most record ranges per reason.
const NAMED_MAX: (usize, usize) = (5, 20);

/// A record that is not sent again.
#[derive(Debug)]
pub(super) struct FailedRecord {
    /// The record's number in the input.
    pub(super) number: u64,
    /// The error of the last attempt.
    pub(super) error: WireError,
    /// Whether the outcome of any attempt is unknown.
    pub(super) may_be_stored: bool,
}

/// The records that were sent and not confirmed.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedRecords {
    pub(super) failed: Vec<FailedRecord>,
    /// The first unconfirmed record of the batches that a signal interrupted.
    pub(super) in_doubt_from: Option<u64>,
}

impl UnconfirmedRecords {
    pub(super) fn is_empty(&self) -> bool {
        self.failed.is_empty() && self.in_doubt_from.is_none()
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.failed.extend(other.failed);
        self.in_doubt_from = self
            .in_doubt_from
            .into_iter()
            .chain(other.in_doubt_from)
            .min();
    }

    /// The command's result. `last` is the number of the last record sent, and `input_error` the
    /// bad line or the signal that ended the reading.
    pub(super) fn into_result(mut self, last: u64, input_error: Option<CliError>) -> CliResult {
        self.failed.sort_by_key(|record| record.number);
        let Some(mut error) = self.failure(last).or_else(|| self.interruption()) else {
            return input_error.map_or(Ok(()), Err);
        };

        // A bad line's hint is left out, since it takes the lines before it for stored.
        if let Some(bad_line) = input_error.filter(|error| error.code != "interrupted") {
            error.message += &format!("; also, {}", bad_line.message);
        }
        Err(error)
    }

    fn failure(&self, last: u64) -> Option<CliError> {
        let first_error = &self.failed.first()?.error;
        let mut error = CliError::from(first_error.clone());
        error.message = list_by_reason(&self.failed);

        // A script takes the code of a refusal as a promise that these records are not stored.
        if !first_error.outcome_unknown() && self.failed.iter().any(|record| record.may_be_stored) {
            error.code = code_name(ErrorCode::UnknownOutcome).into();
        }

        if let Some(first) = self.in_doubt_from {
            error.message += &format!(
                "; it was interrupted, so from record {first} on others may not be stored either"
            );
        } else if last > self.failed.len() as u64 {
            error.message +=
                &format!("; the others up to record {last} are stored, and no later one was sent");
        }
        Some(error)
    }

    fn interruption(&self) -> Option<CliError> {
        let first = self.in_doubt_from?;
        Some(CliError::interrupted(
            &format!(
                "what is counted above is durable; from record {first} on some may not be stored"
            ),
            format!(
                "go on with record {first}; some may be stored twice, unless you gave them dedup ids"
            ),
        ))
    }
}

/// Names the records, grouped by what happened to them.
fn list_by_reason(records: &[FailedRecord]) -> String {
    let mut reasons: Vec<((bool, String), Vec<u64>)> = Vec::new();
    let mut unlisted_count = 0;
    for record in records {
        let message = CliError::from(record.error.clone()).message;
        let reason = (record.may_be_stored, message);

        match reasons.iter().position(|(listed, _)| *listed == reason) {
            Some(index) => reasons[index].1.push(record.number),
            None if reasons.len() < NAMED_MAX.0 => reasons.push((reason, vec![record.number])),
            None => unlisted_count += 1,
        }
    }

    let sentences = reasons.iter().map(|((may_be_stored, message), numbers)| {
        let verb = match (may_be_stored, numbers.len()) {
            (true, _) => "may not be",
            (false, 1) => "is not",
            (false, _) => "are not",
        };
        format!("{} {verb} stored: {message}", named(numbers))
    });
    let unlisted_note =
        (unlisted_count > 0).then(|| format!("{unlisted_count} more for other reasons"));
    sentences
        .chain(unlisted_note)
        .collect::<Vec<_>>()
        .join("; ")
}

/// Formats ascending record numbers as ranges, as in `records 2, 4 to 7`.
fn named(numbers: &[u64]) -> String {
    let mut runs = numbers.chunk_by(|previous, next| previous + 1 == *next);
    let mut shown: Vec<String> = runs
        .by_ref()
        .take(NAMED_MAX.1)
        .map(|run| match run {
            [first, .., last] => format!("{first} to {last}"),
            _ => run[0].to_string(),
        })
        .collect();
    if let more @ 1.. = runs.map(<[u64]>::len).sum::<usize>() {
        shown.push(format!("and {more} more"));
    }
    let plural = if numbers.len() == 1 { "" } else { "s" };
    format!("record{plural} {}", shown.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::error::WireFault;

    fn refused(number: u64, may_be_stored: bool) -> UnconfirmedRecords {
        let error = WireFault::new(ErrorCode::DiskFull, "full").into();
        UnconfirmedRecords {
            failed: vec![FailedRecord {
                number,
                error,
                may_be_stored,
            }],
            in_doubt_from: None,
        }
    }

    fn interrupted(first: u64) -> UnconfirmedRecords {
        UnconfirmedRecords {
            failed: Vec::new(),
            in_doubt_from: Some(first),
        }
    }

    /// What the command says after these batches, if its tenth line is bad.
    fn told(batches: Vec<UnconfirmedRecords>) -> String {
        let mut all = UnconfirmedRecords::default();
        for batch in batches {
            all.merge(batch);
        }

        let bad_line = CliError::new("input", "line 10: bad", "the lines before it are stored");
        let error = all.into_result(9, Some(bad_line)).unwrap_err();
        format!("{}; {}", error.message, error.hint)
    }

    #[test]
    fn records_in_doubt_are_never_called_stored() {
        for other_batch in [interrupted(7), refused(2, false), refused(7, false)] {
            let text = told(vec![other_batch, interrupted(4)]);
            assert!(text.contains("from record 4 on"), "{text}");
            assert!(text.contains("line 10: bad"), "{text}");
            assert!(!text.contains("are stored"), "{text}");
        }

        assert!(told(Vec::new()).contains("the lines before it are stored"));
    }

    #[test]
    fn a_refusal_after_a_lost_answer_leaves_the_outcome_open() {
        let text = told(vec![refused(3, true), refused(2, false)]);
        let expected = "record 2 is not stored: full; record 3 may not be stored: full; \
                        the others up to record 9 are stored";
        assert!(text.starts_with(expected), "{text}");

        for (may_be_stored, code) in [(true, "unknownOutcome"), (false, "diskFull")] {
            let error = refused(1, may_be_stored).into_result(1, None).unwrap_err();
            assert_eq!(error.code, code);
        }
    }
}
