//! The commands that manage a queue: `topic cancel`, `pause`, `resume`, `consumers`, and
//! those that settle one record.

use super::removal::print_side_effects;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::number::whole;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{
    BufferedStdout, ProgressDisplay, escape_bytes, print_result, render_table, table_with_headers,
};
use crate::terminal::screen;
use narad_text::units;
use narad_wire::client::{CancelOutcome, ConsumersView, JobAction, Unreached};
use narad_wire::error::WireError;
use narad_wire::view::{Count, Relation, TouchView};
use serde_json::json;

/// The arguments of `narad topic cancel`.
#[derive(Debug, clap::Args)]
pub struct CancelArgs {
    /// The topic
    name: String,
    /// The id that the job was produced with
    #[arg(long, value_name = "ID")]
    dedup_id: String,
    /// The job's key, if any
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// The partition, if the producer has named one
    #[arg(long, value_name = "P", value_parser = whole::<u32>(..))]
    partition: Option<u32>,
}

/// One record, as `narad peek --json` and `narad topic consumers` name it.
#[derive(Debug, clap::Args)]
pub struct RecordLocationArgs {
    /// The topic
    name: String,
    /// The record's partition
    #[arg(long, value_name = "P", value_parser = whole::<u32>(..))]
    partition: u32,
    /// The record's offset
    #[arg(long, value_name = "N", value_parser = whole::<u64>(..))]
    offset: u64,
}

/// A message for each node that did not execute the command.
pub(crate) fn unreached_node_messages(unreached: &[Unreached]) -> impl Iterator<Item = String> {
    let sentence =
        |unreached: &Unreached| format!("{} is left out: {}", unreached.node, unreached.reason);
    unreached.iter().map(sentence)
}

pub(super) async fn run_cancel_command(session: &CliSession, args: &CancelArgs) -> CliResult {
    let name = &args.name;
    let id = &args.dedup_id;
    let key = args.key.as_deref().map(str::as_bytes);
    let outcome = session
        .cancel_in(name, args.partition, id.as_bytes(), key)
        .await?;

    let circumstance = match outcome {
        CancelOutcome::Waiting => "while no worker ran it",
        CancelOutcome::Running => {
            "while it was running: its lease is lost, and a worker with --stop-lost-jobs stops it"
        }
        CancelOutcome::NotFound => {
            let message = format!("job {id:?} is not found among the unfinished jobs of {name}");
            return Err(CliError::new(
                "unknownJob",
                message,
                CancelOutcome::NOT_FOUND_HINT,
            ));
        }
    };

    print_result(
        session.json,
        &json!({ "topic": name, "dedup_id": id, "outcome": outcome }),
        format_args!("job {id:?} of {name} was cancelled {circumstance}"),
    )
}

pub(super) async fn run_pause_or_resume_command(
    session: &CliSession,
    name: &str,
    paused: bool,
) -> CliResult {
    let view = session.pause_topic(name, paused).await?;
    for Unreached { node, reason } in &view.unreached {
        ProgressDisplay::new(session.json).print_notice(&format!(
            "{node} follows only once it hears of this: {reason}"
        ));
    }
    let text = match paused {
        true => format!(
            "topic {name} is paused: nothing is delivered, produce and acks go on; narad topic resume {name} ends that"
        ),
        false => format!("topic {name} delivers again"),
    };
    print_result(session.json, &view, text)
}

/// The children of `to`, each of which gets a record that has gone there.
async fn children_fed(session: &CliSession, to: &str) -> Result<Vec<TouchView>, WireError> {
    let topic = session.locate(to).await?.topic;
    let touches = topic.children.iter().map(|child| {
        let name = &child.name;
        let when = if child.delay_ms > 0 {
            " after its delay"
        } else {
            ""
        };
        let note = format!(
            "{name}, a child of {to}, gets the record too{when}, even if it has had it before"
        );
        TouchView::new(name, Relation::Child, Count::Exactly(1), note)
    });
    Ok(touches.collect())
}

async fn children_fed_dead_letters(
    session: &CliSession,
    name: &str,
) -> Result<Vec<TouchView>, WireError> {
    let topic = session.locate(name).await?.topic;
    children_fed(session, &topic.settings.dead_letter).await
}

/// Names the children that get a record. It has moved by now, so a failure to learn of them must
/// not fail the command, which would then be repeated.
fn announce_children(
    session: &CliSession,
    found: Result<Vec<TouchView>, WireError>,
) -> Option<Vec<TouchView>> {
    match &found {
        Ok(touches) => print_side_effects(session, touches),
        Err(error) => ProgressDisplay::new(session.json).print_notice(&format!(
            "whether children get the record too is not known: {error}"
        )),
    }
    found.ok()
}

pub(super) async fn run_settle_record_command(
    session: &CliSession,
    args: &RecordLocationArgs,
    action: JobAction,
) -> CliResult {
    let RecordLocationArgs {
        name,
        partition,
        offset,
    } = args;
    session
        .settle_job(name, *partition, *offset, action)
        .await?;

    let mut result =
        json!({ "topic": name, "partition": partition, "offset": offset, "action": action });
    if matches!(action, JobAction::DeadLetter) {
        let children = children_fed_dead_letters(session, name).await;
        result["touches"] = json!(announce_children(session, children));
    }

    let new_state = match action {
        JobAction::GiveBack => "is ready again",
        JobAction::DeadLetter => "is in the dead-letter topic",
        JobAction::Discard => "is acked",
    };
    print_result(
        session.json,
        &result,
        format_args!(
            "record {offset} of {name}/{partition} {new_state}; a worker that still runs it stops only with --stop-lost-jobs"
        ),
    )
}

pub(super) async fn run_redrive_one_command(
    session: &CliSession,
    args: &RecordLocationArgs,
) -> CliResult {
    let name = &args.name;
    let partition = args.partition;
    let offset = args.offset;
    let to = session.redrive_job(name, partition, offset).await?;

    let touches = announce_children(session, children_fed(session, &to).await);
    print_result(
        session.json,
        &json!({ "topic": name, "partition": partition, "offset": offset, "to": to, "touches": touches }),
        format_args!("record {offset} of {name}/{partition} went to {to}"),
    )
}

/// Table cells with the name, user and address of a consumer that holds leases.
pub(crate) fn lease_holder_table_cells([name, user, address]: [&str; 3]) -> [String; 3] {
    let name = match (name, address) {
        ("", "") => "(not seen)",
        ("", _) => "(no name)",
        _ => name,
    };
    [name, user, address].map(|text| escape_bytes(text.as_bytes()))
}

fn consumers_table(view: &ConsumersView) -> String {
    let heads = [
        "consumer",
        "user",
        "address",
        ">holds",
        ">oldest lease",
        ">partition",
        ">offset",
        ">acks/s",
        ">last call",
    ];
    let mut rows = table_with_headers(&heads);

    for consumer in &view.consumers {
        let oldest_lease_cells = [
            units::format_millis(consumer.oldest_lease_ms),
            consumer.oldest_partition.to_string(),
            consumer.oldest_offset.to_string(),
        ];
        let mut row = Vec::from(lease_holder_table_cells([
            &consumer.name,
            &consumer.user,
            &consumer.address,
        ]));
        row.push(units::format_count(consumer.held));
        row.extend(
            oldest_lease_cells.map(|cell| if consumer.held > 0 { cell } else { "-".into() }),
        );

        // No node has seen a call of a consumer without an address.
        let call_cells = [
            format!("{:.1}", consumer.acks_per_s),
            units::format_millis(consumer.idle_ms),
        ];
        row.extend(call_cells.map(|cell| {
            if consumer.address.is_empty() {
                "-".into()
            } else {
                cell
            }
        }));
        rows.add_row(row);
    }

    let table = match view.consumers.is_empty() {
        true => "no consumer holds a record, or has called in the last minute".into(),
        false => render_table(&rows),
    };
    let lines: Vec<_> = [table]
        .into_iter()
        .chain(unreached_node_messages(&view.unreached))
        .collect();
    lines.join("\n")
}

pub(super) async fn run_consumers_command(
    session: &CliSession,
    name: &str,
    watch: bool,
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
) -> CliResult {
    let look = async || {
        let view = session.consumers(name).await?;
        Ok(match session.json {
            true => json!(view).to_string(),
            false => consumers_table(&view),
        })
    };
    if watch {
        screen::poll_and_redraw(session.json, interrupt, out, look).await
    } else {
        out.write_line(look().await?)
    }
}
