//! `narad topic redrive`.
//!
//! A record is acked only after it is durable in its new place. Records that the filter leaves go to the end of the
//! dead-letter topic: holding their leases would stop at the topic's `max_leases`.

use super::connect::Session;
use super::error::{CliError, CliResult};
use super::output::answer;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_wire::client::calls::{ConsumeRequest, ReplayRequest, Settle};
use narad_wire::client::{Delivery, Lease, ProducerOptions, Record};
use narad_wire::view::TopicView;

const BATCH: ConsumeRequest = ConsumeRequest {
    max_records: 500,
    max_bytes: 1 << 20,
    wait_ms: 1_000,
    visibility_ms: 120_000,
    local_only: false,
};

/// `narad topic redrive`.
#[derive(Debug, clap::Args)]
pub struct RedriveArgs {
    /// The dead-letter topic
    name: String,
    /// Where the records go (default: the topic whose dead letters these are)
    #[arg(long, value_name = "TOPIC")]
    to: Option<String>,
    /// Only records whose value contains this; the others go to the end of the dead-letter topic
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    contains: Option<String>,
    /// Only records with this key
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// Only count them
    #[arg(long)]
    dry_run: bool,
}

impl RedriveArgs {
    fn wants(&self, record: &Record) -> bool {
        self.key
            .as_ref()
            .is_none_or(|key| record.key.as_deref() == Some(key.as_bytes()))
            && self
                .contains
                .as_ref()
                .is_none_or(|text| String::from_utf8_lossy(&record.value).contains(text))
    }
}

async fn destination(session: &Session, args: &RedriveArgs) -> CliResult<String> {
    match &args.to {
        Some(to) if *to == args.name => Err(CliError::usage(
            "--to is the dead-letter topic itself",
            "name another",
        )),
        Some(to) => Ok(session.locate(to).await?.topic.name),
        None => {
            let mut sources = session.list_topics().await?;
            sources.retain(|topic| topic.settings.dead_letter == args.name);
            match &sources[..] {
                [only] => Ok(only.name.clone()),
                all => Err(CliError::usage(
                    format!(
                        "{} topics send their dead letters to {}",
                        all.len(),
                        args.name
                    ),
                    "say where they go with --to TOPIC",
                )),
            }
        }
    }
}

/// How many records wait, and how many of them are wanted.
async fn count(
    session: &Session,
    args: &RedriveArgs,
    topic: &TopicView,
) -> CliResult<(usize, usize)> {
    let (mut waiting, mut wanted) = (0, 0);
    for partition in &topic.partitions {
        if !partition.known {
            return Err(CliError::new(
                "unavailable",
                format!(
                    "the owner of {}/{} does not answer",
                    topic.name, partition.index
                ),
                "see narad cluster members",
            ));
        }
        let mut ask = ReplayRequest {
            partition: PartitionIndex(partition.index),
            from: Offset(partition.frontier),
            from_time: WallMs(0),
            to: Offset(partition.hwm),
            max_records: BATCH.max_records,
            max_bytes: BATCH.max_bytes,
        };
        while ask.from < ask.to {
            let batch = session.peek_once(&topic.name, ask).await?;
            waiting += batch.records.len();
            wanted += batch
                .records
                .iter()
                .filter(|one| args.wants(&one.record))
                .count();
            ask.from = if batch.next > ask.from {
                batch.next
            } else {
                ask.to
            };
        }
    }
    Ok((waiting, wanted))
}

/// Moves up to `wanted` records and answers how many. `held` gets the leases that are to be given back.
async fn drive(
    session: &Session,
    args: &RedriveArgs,
    (topic, to): (&TopicView, &str),
    wanted: usize,
    held: &mut Vec<Lease>,
) -> CliResult<usize> {
    let [back, again] =
        [to, &topic.name].map(|name| session.producer(name, ProducerOptions::default()));
    let mut moved = 0;
    // Later records include those that were passed over, and those that have failed once more.
    let was_there = |one: &Delivery| {
        topic
            .partitions
            .get(one.lease.partition.0 as usize)
            .is_some_and(|partition| one.lease.offset.0 < partition.hwm)
    };
    while moved < wanted {
        let (old, later): (Vec<_>, Vec<_>) = session
            .consume_once(&topic.name, BATCH)
            .await?
            .into_iter()
            .partition(was_there);
        if old.is_empty() && later.is_empty() {
            break;
        }
        held.extend(later.iter().chain(&old).map(|one| one.lease));
        let (first, mut receipts) = (held.len() - old.len(), Vec::new());
        for Delivery { record, lease, .. } in old {
            receipts.push(if args.wants(&record) {
                moved += 1;
                back.send(
                    Record {
                        time: WallMs(0),
                        ..record
                    },
                    None,
                )
                .await?
            } else {
                again
                    .send(
                        super::input::within_retention(record, topic),
                        Some(lease.partition),
                    )
                    .await?
            });
        }
        for receipt in receipts {
            receipt.await?;
        }
        session
            .settle_once(&topic.name, &held.split_off(first), Settle::Ack)
            .await?
            .into_iter()
            .collect::<Result<(), _>>()?;
    }
    Ok(moved)
}

pub(super) async fn run(session: &Session, args: RedriveArgs) -> CliResult {
    let topic = session.describe_topic(&args.name).await?;
    let to = destination(session, &args).await?;
    let (waiting, wanted) = count(session, &args, &topic).await?;
    let mut held = Vec::new();
    let moved = if args.dry_run {
        Ok(wanted)
    } else {
        drive(session, &args, (&topic, &to), wanted, &mut held).await
    };
    for leases in held.chunks(BATCH.max_records as usize) {
        session.return_unread(&topic.name, leases).await?;
    }
    let (moved, verb) = (moved?, if args.dry_run { "would go" } else { "went" });
    answer(
        session.json,
        &serde_json::json!({ "to": to, "waiting": waiting, "records": moved, "dry_run": args.dry_run }),
        format_args!("{moved} of {waiting} waiting records {verb} to {to}"),
    )?;
    if moved < wanted {
        return Err(CliError::new(
            "incomplete",
            format!(
                "{} more are delayed, or with another consumer",
                wanted - moved
            ),
            "run it again later",
        ));
    }
    Ok(())
}
