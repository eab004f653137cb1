//! Tells which records of a produce were not confirmed, and why.

use crate::error::CliError;
use narad_wire::error::WireError;

/// Most reasons in one error message, and most record ranges per reason.
const NAMED_MAX: (usize, usize) = (5, 20);

/// The refused records: each one's input number and error.
#[derive(Debug, Default)]
pub(super) struct RefusedRecords(pub(super) Vec<(u64, WireError)>);

impl RefusedRecords {
    /// Builds the CLI error that lists the refused records. `last` is the number of the last record
    /// sent.
    pub(super) fn into_error(mut self, last: u64) -> Option<CliError> {
        self.0.sort_by_key(|(number, _)| *number);
        // The records are grouped by their error's message.
        let mut reasons: Vec<(&WireError, Vec<u64>)> = Vec::new();
        let mut unlisted_count = 0;
        for (number, error) in &self.0 {
            match reasons
                .iter()
                .position(|(reason, _)| reason.to_string() == error.to_string())
            {
                Some(index) => reasons[index].1.push(*number),
                None if reasons.len() < NAMED_MAX.0 => reasons.push((error, vec![*number])),
                None => unlisted_count += 1,
            }
        }

        let sentences = reasons.iter().map(|(error, numbers)| {
            let verb = if error.outcome_unknown() {
                "may not be stored"
            } else {
                "is not stored"
            };
            format!(
                "{}: {verb}: {}",
                named(numbers),
                CliError::from((*error).clone()).message
            )
        });

        let unlisted_note =
            (unlisted_count > 0).then(|| format!("{unlisted_count} more for other reasons"));
        let mut message = sentences
            .chain(unlisted_note)
            .collect::<Vec<_>>()
            .join("; ");
        if last > self.0.len() as u64 {
            message +=
                &format!("; the others up to record {last} are stored, and no later one was sent");
        }

        let first_error = CliError::from(reasons.first()?.0.clone());
        Some(CliError {
            message,
            ..first_error
        })
    }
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
