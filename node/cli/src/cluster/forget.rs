//! `narad cluster forget`: lists the data lost by permanently removing a dead node, and removes the
//! node.
//!
//! Invariants: the loss is listed before the node is forgotten, and only that loss is accepted; an
//! unknown size is not shown as zero; an unknown outcome is not a success.

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::output::BufferedStdout;
use narad_core::plural::count_with_noun;
use narad_text::units;
use narad_wire::client::{LossView, LostCopyView, LostPartitionView};
use narad_wire::error::{Subcode, WireError};
use serde_json::json;

/// Runs `narad cluster forget`. `deaths` is how often the node had been marked dead in the data
/// loss report that the operator accepted; without it the report is printed first.
///
/// # Errors
/// [`CliError`] of a call or of the output; also when the node was not given up although that was
/// wanted.
pub(super) async fn run_forget_command(
    session: &CliSession,
    node: &str,
    accept_loss: bool,
    deaths: Option<u64>,
    out: &mut BufferedStdout,
) -> CliResult {
    // This first call accepts no loss, and so only lists it.
    let mut listed_loss = match session.forget(node, false, 0).await {
        Ok((loss, _)) => loss,
        // An earlier attempt succeeded but its response was lost, so the retry succeeds too.
        Err(error) if accept_loss && given_up(&error) => return already(session, node, out),
        Err(error) => return Err(error.into()),
    };

    if listed_loss
        .partitions
        .iter()
        .any(|partition| !partition.target.is_empty())
    {
        let unknown = |error| vec![format!("how much was copied is not known: {error}")];
        let amounts = copied_amounts(session, node).await;
        listed_loss.notes.extend(amounts.unwrap_or_else(unknown));
    }

    if !session.json {
        // Print the list first: afterwards it may be the only record of what was lost.
        out.write_line(text(node, &listed_loss))?;
        out.flush()?;
    }

    if !accept_loss {
        return if session.json {
            out.write_json_line(&json!({"node": node, "forgotten": false, "loss": listed_loss}))
        } else {
            out.write_line(offer(node, &listed_loss))
        };
    }

    let accepted_deaths = deaths.unwrap_or(listed_loss.deaths);
    let (loss, is_forgotten) = match session.forget(node, true, accepted_deaths).await {
        // It has been given up since its loss was listed.
        Err(error) if given_up(&error) => (listed_loss, true),
        response => response?,
    };
    if !is_forgotten {
        return Err(CliError::new(
            "unavailable",
            format!("{node} was not given up: the node that was asked did not do it"),
            "try again, or name another node with --server",
        ));
    }

    session.warn_node_key_still_valid(node);
    if session.json {
        out.write_json_line(&json!({"node": node, "forgotten": true, "loss": loss}))
    } else {
        out.write_line(format_args!(
            "{node} is given up. What no move had copied is lost with its disk, unless it comes back: then it hands over what it has"
        ))
    }
}

/// Says how much the targets have copied of the node's moving partitions. Only they know that.
async fn copied_amounts(session: &CliSession, node: &str) -> Result<Vec<String>, WireError> {
    let moves = session.moves().await?.moves;

    let mut notes = Vec::new();
    for view in moves.iter().filter(|view| view.source == node) {
        let partition = format!("{}/{}", view.topic, view.partition);
        let target = &view.target;
        let size = units::format_size(view.bytes_done);

        notes.push(match view.bytes_done {
            0 => format!("{target} reports nothing copied of {partition}, or does not answer"),
            _ => format!("{size} of {partition} are on {target}, and can be saved"),
        });
    }
    Ok(notes)
}

/// The error for a run with neither --accept-loss nor --dry-run, which has only listed the loss.
pub(super) fn loss_not_accepted_error(node: &str) -> CliError {
    CliError::new(
        "notForgotten",
        format!("{node} is not forgotten"),
        "--accept-loss gives it up; --dry-run only lists the loss and ends with 0",
    )
}

/// Whether the error says that the node was already forgotten.
fn given_up(error: &WireError) -> bool {
    error.subcode() == Some(Subcode::MemberForgotten)
}

fn already(session: &CliSession, node: &str, out: &mut BufferedStdout) -> CliResult {
    if session.json {
        out.write_json_line(&json!({"node": node, "forgotten": true, "loss": null}))
    } else {
        out.write_line(format_args!("{node} was given up already"))
    }
}

/// The next step to suggest after a loss report.
fn offer(node: &str, loss: &LossView) -> String {
    match loss.deaths {
        // The node was never dead, so there is no loss report to accept.
        0 => "nothing was changed; only a dead node can be given up".to_owned(),
        deaths => format!(
            "nothing was changed; narad cluster forget {node} --accept-loss --deaths {deaths} does it"
        ),
    }
}

/// Formats the loss report for a node.
fn text(node: &str, loss: &LossView) -> String {
    let mut text = format!("giving {node} up loses:");
    text.push_str(&format!(
        "\n  {}, {}",
        count_with_noun(loss.partitions.len(), "partition", "partitions"),
        sizes(&loss.partitions)
    ));
    for partition in &loss.partitions {
        text.push_str(&format!(
            "\n    {}/{}",
            partition.topic, partition.partition
        ));
        match partition.bytes {
            Some(bytes) => text.push_str(&format!(", {}", units::format_size(bytes))),
            None => text.push_str(", size not known"),
        }
        if !partition.target.is_empty() {
            text.push_str(&format!(" (a copy is under way to {})", partition.target));
        }
    }
    text.push_str(&old_copies(&loss.copies));

    let wal_records = if loss.told {
        count_with_noun(
            units::format_count(loss.undispatched),
            "accepted record",
            "accepted records",
        )
    } else {
        "an unknown number of accepted records".to_owned()
    };
    text.push_str(&format!("\n  {wal_records} in its ingress WAL"));
    if loss.told {
        text.push_str(", as last reported");
    }

    for note in &loss.notes {
        text.push_str(&format!("\nnote: {note}"));
    }
    text
}

/// Formats the total size of the partitions, and how many have an unknown size.
fn sizes(partitions: &[LostPartitionView]) -> String {
    let known: Vec<u64> = partitions
        .iter()
        .filter_map(|partition| partition.bytes)
        .collect();
    let all = units::format_size(known.iter().sum());
    match partitions.len() - known.len() {
        0 => format!("{all} as last reported"),
        n if n == partitions.len() => "size not known (the leader has not heard it)".to_owned(),
        n => format!("{all} as last reported, and {n} of a size that is not known"),
    }
}

/// Lists the leftover partition copies on the forgotten node's disk, first those that may hold the
/// only copy of a record.
fn old_copies(copies: &[LostCopyView]) -> String {
    if copies.is_empty() {
        return String::new();
    }

    let mut text = format!(
        "\n  {} old copies that it had not handed over yet",
        copies.len()
    );
    let mut sorted_copies: Vec<&LostCopyView> = copies.iter().collect();
    sorted_copies.sort_by_key(|copy| copy.end == "completed");

    for copy in sorted_copies {
        let contents = match copy.end.as_str() {
            "promoted" => format!(
                "confirmed records from offset {} on may be on its disk only: its place was taken while it was \
                 dead",
                copy.from
            ),
            "completed" => format!(
                "everything below offset {} went along when it moved",
                copy.from
            ),
            _ => "may be the last of what it holds: the owner after it was given up".to_owned(),
        };
        text.push_str(&format!(
            "\n    {}/{}: {contents}",
            copy.topic, copy.partition
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost(partition: u32, bytes: Option<u64>) -> LostPartitionView {
        LostPartitionView {
            topic: "t".into(),
            partition,
            bytes,
            ..LostPartitionView::default()
        }
    }

    #[test]
    fn a_size_that_nobody_told_is_not_shown_as_none() {
        assert!(sizes(&[lost(0, None)]).starts_with("size not known"));
        assert_eq!(sizes(&[]), "0 B as last reported");
        assert_eq!(sizes(&[lost(0, Some(0))]), "0 B as last reported");
        let some = sizes(&[lost(0, Some(2 << 20)), lost(1, None)]);
        assert!(
            some.contains("2.0 MiB") && some.contains("1 of a size"),
            "{some}"
        );
    }

    #[test]
    fn old_copies_are_listed_with_what_only_they_hold() {
        let copy = |partition, end: &str, from| LostCopyView {
            topic: "t".into(),
            partition,
            epoch: 1,
            end: end.into(),
            from,
        };
        let loss = LossView {
            copies: vec![copy(0, "completed", 7), copy(1, "promoted", 40)],
            deaths: 3,
            ..LossView::default()
        };

        let shown = text("n5", &loss);
        for part in ["2 old copies", "t/1: confirmed records from offset 40"] {
            assert!(shown.contains(part), "{part} is missing:\n{shown}");
        }
        assert!(
            shown.find("t/1") < shown.find("t/0"),
            "the worst first:\n{shown}"
        );

        assert!(offer("n5", &loss).contains("--deaths 3"));
        let lives = LossView::default();
        assert!(!offer("n5", &lives).contains("--accept-loss"));
    }
}
