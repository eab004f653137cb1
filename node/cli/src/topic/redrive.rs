//! `narad topic redrive`: moves records from a dead-letter topic back to their original topics, or
//! to another one.
//!
//! A record is acked only after it is durable in its new place. Records that the filter leaves go
//! to the end of the dead-letter topic, since holding their leases would stop at the topic's
//! `max_leases`. They are held instead where that topic's children would get them again, it is
//! ordered, or the caller cannot produce to it. So is a record whose dedup id lasts until it is
//! done, since its copy cannot have that id.

mod plan;
mod withheld;

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::output::print_result;
use narad_core::ids::PartitionIndex;
use narad_core::plural::count_with_noun;
use narad_core::record::{RESERVED_HEADER_PREFIX, Record, header};
use narad_core::redrive::RedriveRecord;
use narad_core::search::SearchText;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Delivery, Lease, ProducerOptions};
use narad_wire::view::{Count, HIDDEN_TOPIC, TopicView};
use plan::{RedrivePlan, RedriveRecordAction};
use std::collections::BTreeMap;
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

/// The arguments of `narad topic redrive`.
#[derive(Debug, clap::Args)]
pub struct RedriveArgs {
    /// The dead-letter topic
    name: String,
    /// Where the records go (default: each to the topic and partition that it came from)
    #[arg(long, value_name = "TOPIC")]
    to: Option<String>,
    /// Only records whose value contains this; the others stay in the dead-letter topic
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    contains: Option<String>,
    /// Only records that narad peek --search finds by this text: in their value, key, headers or
    /// reason, in any letter case
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true, value_parser = SearchText::new)]
    search: Option<SearchText>,
    /// Only records with this key
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// Only records with this header, as in narad.topic=orders; may be repeated, and all must match
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_filter)]
    header: Vec<(String, String)>,
    /// Only count the records, and say what else would be affected. With a filter over delayed or
    /// spent records, the count is an upper bound
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// Parses a header filter. Refuses a mistyped `narad.` header name, which would match nothing.
fn parse_filter(text: &str) -> Result<(String, String), String> {
    let (name, value) = crate::records::parse_header(text)?;
    if name.starts_with(RESERVED_HEADER_PREFIX)
        && !header::ALL_HEADER_NAMES.contains(&name.as_str())
    {
        return Err(format!(
            "a dead letter has no such header, but {}",
            header::ALL_HEADER_NAMES.join(", ")
        ));
    }
    Ok((name, value))
}

impl RedriveArgs {
    fn wants(&self, record: &Record) -> bool {
        let has_header =
            |(name, value): &(String, String)| record.extras.header(name) == Some(value.as_bytes());
        let has_key = |key: &String| record.key.as_deref() == Some(key.as_bytes());
        let contains = |text: &String| String::from_utf8_lossy(&record.value).contains(text);
        let is_found = |search: &SearchText| search.matches(record.as_ref(), None);

        self.header.iter().all(has_header)
            && self.key.as_ref().is_none_or(has_key)
            && self.contains.as_ref().is_none_or(contains)
            && self.search.as_ref().is_none_or(is_found)
    }
}

/// Finds the topics that send their dead letters to this topic by listing all topics, since older
/// nodes omit them from the description.
async fn sources(session: &CliSession, name: &str) -> CliResult<Vec<String>> {
    let mut topics = session.list_topics().await?;
    topics.retain(|topic| topic.settings.dead_letter == name);
    Ok(topics.into_iter().map(|topic| topic.name).collect())
}

/// The possible destination topics of the redrive.
async fn destinations(
    session: &CliSession,
    args: &RedriveArgs,
    from: &TopicView,
) -> CliResult<Vec<TopicView>> {
    if from.settings.paused && !args.dry_run {
        let hint = format!("resume it first: narad topic resume {}", from.name);
        return Err(CliError::new(
            "refused",
            format!("{} is paused", from.name),
            hint,
        ));
    }

    let names = match &args.to {
        Some(to) if *to == args.name => {
            return Err(CliError::usage(
                "--to is the dead-letter topic itself",
                "name another",
            ));
        }
        Some(to) => std::slice::from_ref(to),
        None if from.dead_letter_sources.is_empty() => {
            return Err(plan::no_destination_error(from, 0));
        }
        None => &from.dead_letter_sources,
    };

    let mut topics = Vec::with_capacity(names.len());
    for name in names.iter().filter(|name| *name != HIDDEN_TOPIC) {
        topics.push(session.locate(name).await?.topic);
    }
    Ok(topics)
}

/// Produces leased records where the plan sends them, and counts those that are moved by
/// destination.
async fn store(
    session: &CliSession,
    plan: &RedrivePlan<'_>,
    leased: Vec<(RedriveRecordAction, Delivery)>,
    moved_counts: &mut [u64],
) -> CliResult {
    let mut producers = BTreeMap::new();
    let mut receipts = Vec::new();
    let mut salvaged_batches: BTreeMap<(&str, Option<PartitionIndex>), Vec<Record>> =
        BTreeMap::new();
    for (action, Delivery { record, lease, .. }) in leased {
        let (topic, partition, record, is_plain) = if let RedriveRecordAction::Move(index) = action
        {
            moved_counts[index] += 1;
            let to = &plan.to[index];
            let redriven = RedriveRecord::new(
                record,
                &to.name,
                to.partitions.len(),
                plan.skips_child_topic_delay(to),
            );
            (
                to,
                redriven.partition,
                redriven.record.late_for(to.settings.replace_waiting),
                !redriven.needs_hand_over,
            )
        } else {
            let is_plain = record.origin().is_none();
            // Drop the dedup id, or the copy would be discarded as a duplicate of the original,
            // which is acked next.
            let extras = record.extras.as_ref().without_dedup_id();
            let record = Record { extras, ..record }.late_for(plan.from.settings.replace_waiting);
            (
                &plan.from,
                Some(lease.partition),
                crate::records::clamp_time_to_retention(record, &plan.from),
                is_plain,
            )
        };

        // A plain produce takes neither dead-letter headers nor records for a delayed child.
        if is_plain {
            let producer = producers
                .entry(&topic.name)
                .or_insert_with(|| session.producer(&topic.name, ProducerOptions::default()));
            receipts.push(producer.send(record, partition).await?);
        } else {
            salvaged_batches
                .entry((&topic.name, partition))
                .or_default()
                .push(record);
        }
    }

    for ((topic, partition), records) in salvaged_batches {
        let outcomes = session.produce_salvaged(topic, &records, partition).await?;
        outcomes
            .into_iter()
            .try_for_each(|outcome| outcome.map(drop))?;
    }
    for receipt in receipts {
        receipt.await?;
    }
    Ok(())
}

/// Executes a redrive plan, and returns the number of records moved to each destination.
/// `held_leases` collects the leases to release afterwards.
async fn drive(
    session: &CliSession,
    plan: &RedrivePlan<'_>,
    held_leases: &mut Vec<Lease>,
) -> CliResult<Vec<u64>> {
    let from = &plan.from.name;
    let mut moved_counts = vec![0; plan.to.len()];
    let mut renewed_at = Instant::now();

    while moved_counts.iter().sum::<u64>() < plan.wanted {
        if renewed_at.elapsed() >= RENEW_EVERY {
            renewed_at = Instant::now();
            let visibility_ms = BATCH.visibility_ms;
            for leases in held_leases.chunks(BATCH.max_records as usize) {
                let extend = Settle::Extend { visibility_ms };
                session.settle_once(from, leases, extend).await?;
            }
        }

        let action_for = |delivery: &Delivery| {
            plan.action_for_record(
                delivery.lease.partition,
                delivery.lease.offset,
                &delivery.record,
            )
        };
        let deliveries = session.consume_to_redrive(from, BATCH).await?;
        let (to_hold, to_store): (Vec<_>, Vec<_>) = deliveries
            .into_iter()
            .map(|delivery| (action_for(&delivery), delivery))
            .partition(|(action, _)| *action == RedriveRecordAction::Hold);
        if to_hold.is_empty() && to_store.is_empty() {
            break;
        }

        // The copies are stored before their originals are acked, so a failure loses no record.
        // Until then the originals' leases count as held, so that a failure gives them back.
        held_leases.extend(
            to_hold
                .iter()
                .chain(&to_store)
                .map(|(_, delivery)| delivery.lease),
        );
        let first_stored = held_leases.len() - to_store.len();
        store(session, plan, to_store, &mut moved_counts).await?;
        if first_stored < held_leases.len() {
            let stored_leases = held_leases.split_off(first_stored);
            let outcomes = session
                .settle_once(from, &stored_leases, Settle::Ack)
                .await?;
            outcomes.into_iter().collect::<Result<(), _>>()?;
        }
    }
    Ok(moved_counts)
}

/// Redrives the records that the plan selects, and releases the leases of all other records.
async fn carry_out(session: &CliSession, plan: &RedrivePlan<'_>) -> CliResult<Vec<u64>> {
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

/// Fails if any selected records were not moved.
fn check_complete(plan: &RedrivePlan<'_>, moved: u64) -> CliResult {
    let destination_refusal = plan
        .destination_refusals()
        .map(|(refusal, _)| refusal)
        .next();
    if let Some(refusal) = plan.stuck.as_ref().or(destination_refusal) {
        return Err(refusal.clone());
    }

    if plan.too_large > 0 {
        return Err(CliError::new(
            "tooLarge",
            format!(
                "{} too large for {}",
                count_with_noun(plan.too_large, "more is", "more are"),
                plan.destination_names(|count| count.too_large)
            ),
            "narad topic alter --max-record-bytes raises its limit; then run it again",
        ));
    }

    if plan.without_destination > 0 {
        let error = plan::no_destination_error(&plan.from, plan.without_destination);
        return Err(CliError::new("incomplete", error.message, error.hint));
    }

    if plan.behind_key > 0 {
        return Err(CliError::new(
            "incomplete",
            format!(
                "{} key that stays",
                count_with_noun(
                    plan.behind_key,
                    "more waits behind a record of its",
                    "more wait behind a record of their"
                )
            ),
            "--key redrives all records of a key, in order",
        ));
    }

    if moved < plan.wanted && plan.may_stop_at_ids {
        return Err(CliError::new(
            "incomplete",
            format!(
                "{} not reached: the jobs that stay would lose their dedup ids at the end of {}, so they were held, and took all its leases",
                count_with_noun(plan.wanted - moved, "more was", "more were"),
                plan.from.name
            ),
            "raise its --max-leases, or let workers finish those jobs; then run it again",
        ));
    }

    if moved < plan.wanted {
        return Err(CliError::new(
            "incomplete",
            format!(
                "{} not handed out: {}",
                count_with_noun(plan.wanted - moved, "more was", "more were"),
                withheld::explain_undelivered(&plan.from)
            ),
            "run it again later",
        ));
    }
    Ok(())
}

pub(super) async fn run_redrive_command(session: &CliSession, args: RedriveArgs) -> CliResult {
    let mut from = session.describe_topic(&args.name).await?;
    if from.dead_letter_sources.is_empty() {
        from.dead_letter_sources = sources(session, &args.name).await?;
    }

    let to = destinations(session, &args, &from).await?;
    let plan = RedrivePlan::build(session, &args, from, to).await?;
    if plan.wanted == 0 && plan.without_destination > 0 {
        return Err(plan::no_destination_error(
            &plan.from,
            plan.without_destination,
        ));
    }

    let side_effects = plan.describe_side_effects();
    super::removal::print_side_effects(session, &side_effects);
    let (moved, counts, verb) = if args.dry_run {
        let counts = (0..plan.to.len()).map(|index| plan.expected_for_destination(index).records());
        (plan.expected, counts.collect(), "would go")
    } else {
        let counts = carry_out(session, &plan).await?;
        (Count::Exactly(counts.iter().sum()), counts, "went")
    };

    let topic_names = plan.to.iter().map(|topic| &topic.name);
    let records_by_topic: BTreeMap<_, _> = topic_names
        .zip(counts)
        .filter(|(_, records)| *records > 0)
        .collect();
    let to = plan.destination_names(|count| count.moves);
    let waiting = plan.waiting;
    print_result(
        session.json,
        &serde_json::json!({
            "to": to, "waiting": waiting, "records": moved.records(), "exact": matches!(moved, Count::Exactly(_)),
            "dry_run": args.dry_run, "touches": side_effects, "records_by_topic": records_by_topic,
        }),
        format_args!("{moved} of {waiting} records {verb} to {to}"),
    )?;

    if args.dry_run {
        return Ok(());
    }
    check_complete(&plan, moved.records())
}
