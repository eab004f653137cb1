//! `narad topic redrive`.
//!
//! A record is acked only after it is durable in its new place. Records that the filter leaves go to the end of the
//! dead-letter topic, since holding their leases would stop at the topic's `max_leases`. They are held instead where
//! that topic's children would get them again, or the caller cannot produce to it.

mod plan;

use super::connect::Session;
use super::error::{CliError, CliResult};
use super::output::answer;
use narad_core::ids::WallMs;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Delivery, Lease, ProducerOptions, Record};
use narad_wire::view::{Count, TopicView};
use plan::{Fate, Plan};
use std::time::{Duration, Instant};

const BATCH: ConsumeRequest = ConsumeRequest {
    max_records: 500,
    max_bytes: 1 << 20,
    wait_ms: 1_000,
    visibility_ms: 120_000,
    local_only: false,
};
/// Interval at which leases are extended. A lease that expired would count as a delivery.
const RENEW_EVERY: Duration = Duration::from_millis(BATCH.visibility_ms as u64 / 3);
/// Topics that an error names.
const NAMED_MAX: usize = 10;

/// `narad topic redrive`.
#[derive(Debug, clap::Args)]
pub struct RedriveArgs {
    /// The dead-letter topic
    name: String,
    /// Where the records go (default: the topic whose dead letters these are)
    #[arg(long, value_name = "TOPIC")]
    to: Option<String>,
    /// Only records whose value contains this; the others stay in the dead-letter topic
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    contains: Option<String>,
    /// Only records with this key
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// Only count them, and say what else would be touched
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

/// The topics whose dead-letter topic this is. An older node's description leaves them out, so the list is asked.
async fn sources(session: &Session, name: &str) -> CliResult<Vec<String>> {
    let mut topics = session.list_topics().await?;
    topics.retain(|topic| topic.settings.dead_letter == name);
    Ok(topics.into_iter().map(|topic| topic.name).collect())
}

fn destination<'a>(args: &'a RedriveArgs, from: &'a TopicView) -> CliResult<&'a str> {
    match (&args.to, &from.dead_letter_sources[..]) {
        (Some(to), _) if *to == args.name => Err(CliError::usage(
            "--to is the dead-letter topic itself",
            "name another",
        )),
        (Some(to), _) | (None, [to]) => Ok(to),
        (None, all) => {
            let (count, name) = (all.len(), &args.name);
            let mut message = format!("{count} topics send their dead letters to {name}");
            if (1..=NAMED_MAX).contains(&count) {
                message += &format!(": {}", all.join(", "));
            }
            Err(CliError::usage(
                message,
                "say where they go with --to TOPIC",
            ))
        }
    }
}

/// Follows a plan and answers how many records it moved. `held` gets the leases that are to be given back.
async fn drive(session: &Session, plan: &Plan<'_>, held: &mut Vec<Lease>) -> CliResult<u64> {
    let (from, to) = (&plan.from.name, &plan.to.name);
    let [back, again] = [to, from].map(|name| session.producer(name, ProducerOptions::default()));
    let (mut moved, mut renewed) = (0, Instant::now());
    while moved < plan.wanted {
        if renewed.elapsed() >= RENEW_EVERY {
            renewed = Instant::now();
            let visibility_ms = BATCH.visibility_ms;
            for leases in held.chunks(BATCH.max_records as usize) {
                let extend = Settle::Extend { visibility_ms };
                session.settle_once(from, leases, extend).await?;
            }
        }
        let fate = |one: &Delivery| plan.fate(one.lease.partition, one.lease.offset, &one.record);
        let (stay, go): (Vec<_>, Vec<_>) = session
            .consume_once(from, BATCH)
            .await?
            .into_iter()
            .map(|one| (fate(&one), one))
            .partition(|(fate, _)| *fate == Fate::Hold);
        if stay.is_empty() && go.is_empty() {
            break;
        }
        held.extend(stay.iter().chain(&go).map(|(_, one)| one.lease));
        let first = held.len() - go.len();
        let (mut receipts, mut undelayed) = (Vec::new(), Vec::new());
        for (fate, Delivery { record, lease, .. }) in go {
            if fate == Fate::Requeue {
                let record = super::input::within_retention(record, &plan.from);
                receipts.push(again.send(record, Some(lease.partition)).await?);
                continue;
            }
            moved += 1;
            let record = Record {
                time: WallMs(0),
                ..record
            };
            if plan.skips_delay() {
                undelayed.push(record);
            } else {
                receipts.push(back.send(record, None).await?);
            }
        }
        if !undelayed.is_empty() {
            let stored = session.hand_over(to, &undelayed, None).await?;
            stored.into_iter().try_for_each(|one| one.map(drop))?;
        }
        for receipt in receipts {
            receipt.await?;
        }
        if first < held.len() {
            let done = held.split_off(first);
            let acked = session.settle_once(from, &done, Settle::Ack).await?;
            acked.into_iter().collect::<Result<(), _>>()?;
        }
    }
    Ok(moved)
}

/// Moves the records of a plan, and gives back the leases of all others.
async fn carry_out(session: &Session, plan: &Plan<'_>) -> CliResult<u64> {
    if let Some(refusal) = &plan.refused {
        return Err(refusal.clone());
    }
    let mut held = Vec::new();
    let moved = drive(session, plan, &mut held).await;
    for leases in held.chunks(BATCH.max_records as usize) {
        session.return_unread(&plan.from.name, leases).await?;
    }
    moved
}

/// Fails if records that were asked for have stayed.
fn check_complete(plan: &Plan<'_>, moved: u64) -> CliResult {
    if let Some(refusal) = &plan.stuck {
        return Err(refusal.clone());
    }
    if plan.too_large > 0 {
        return Err(CliError::new(
            "tooLarge",
            format!("{} more are too large for {}", plan.too_large, plan.to.name),
            "narad topic alter --max-record-bytes raises its limit; then run it again",
        ));
    }
    if moved < plan.wanted {
        return Err(CliError::new(
            "incomplete",
            format!(
                "{} more are delayed, spent, or with another consumer",
                plan.wanted - moved
            ),
            "run it again later",
        ));
    }
    Ok(())
}

pub(super) async fn run(session: &Session, args: RedriveArgs) -> CliResult {
    let mut from = session.describe_topic(&args.name).await?;
    if from.dead_letter_sources.is_empty() {
        from.dead_letter_sources = sources(session, &args.name).await?;
    }
    let to = session.locate(destination(&args, &from)?).await?.topic;
    let plan = Plan::make(session, &args, from, to).await?;
    let touches = plan.touches();
    super::removal::tell(session, &touches);
    let (moved, verb) = if args.dry_run {
        (plan.expected, "would go")
    } else {
        (Count::Exactly(carry_out(session, &plan).await?), "went")
    };
    let (to, waiting) = (&plan.to.name, plan.waiting);
    answer(
        session.json,
        &serde_json::json!({
            "to": to, "waiting": waiting, "records": moved.records(), "exact": matches!(moved, Count::Exactly(_)),
            "dry_run": args.dry_run, "touches": touches,
        }),
        format_args!("{moved} of {waiting} waiting records {verb} to {to}"),
    )?;
    if args.dry_run {
        return Ok(());
    }
    check_complete(&plan, moved.records())
}
