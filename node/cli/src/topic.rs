//! `narad topic`: create, list and describe.
//!
//! Invariants: statistics that no owner has reported are shown as unknown, not as zero.

mod alter;
mod args;
mod children;
mod existing;
mod history;
mod keys;
mod purge;
pub(crate) mod queues;
mod redrive;
mod removal;
mod settings;
mod tables;
mod trim;

pub(crate) use args::TopicCommand;

use crate::cluster::noting_finalization;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::remaining::RemainingRecordCounts;
use crate::schedule;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, wrap_text};
use args::TopicCreateArgs;
use narad_core::defaults::DEDUP_WINDOW_MS;
use narad_core::plural::count_with_noun;
use narad_core::retention::UNDELETABLE_ACKED_WARN_BYTES;
use narad_text::units;
use narad_wire::client::{JobAction, PartitionView, TopicView, release_needed_for};
use narad_wire::error::{ErrorCode, code_name};
use narad_wire::view::Count;
use serde_json::json;
use tables::{partitions_table, spread, topics_table};

const ORDER_COST: &str =
    "by key: produce waits out a move's freeze, and fails while the key's owner is dead";

/// Runs one of the topic commands.
///
/// # Errors
/// [`CliError`] of the call or of the output.
pub(crate) async fn run_topic_command(
    session: &CliSession,
    command: TopicCommand,
    interrupt: &mut Interrupt,
) -> CliResult {
    let mut out = BufferedStdout::new();
    match command {
        TopicCommand::Create(args) if args.if_not_exists => {
            create_unless_it_exists(session, *args, &mut out).await?;
        }
        TopicCommand::Create(args) => create(session, *args, &mut out).await?,
        TopicCommand::List => list(session, &mut out).await?,
        TopicCommand::Describe { name } => describe_with_children(session, &name, &mut out).await?,
        TopicCommand::Alter(args) => alter::run_alter_command(session, *args, &mut out).await?,
        TopicCommand::Attach { name, parent, feed } => {
            let attached = session
                .attach_child(&name, &feed.to_attach_request(parent))
                .await?;
            warn(&attached.topic);
            children::print_attach_result(session, &attached, &mut out)?;
        }
        TopicCommand::Detach(args) => removal::run_topic_detach_command(session, &args).await?,
        TopicCommand::Children { name, watch } => {
            children::run_topic_children_command(session, &name, watch, interrupt, &mut out).await?
        }
        TopicCommand::Trim { name } => trim::run_topic_trim_command(session, &name).await?,
        TopicCommand::Consumers { name, watch } => {
            queues::run_consumers_command(session, &name, watch, interrupt, &mut out).await?
        }
        TopicCommand::Pause { name } => {
            queues::run_pause_or_resume_command(session, &name, true).await?
        }
        TopicCommand::Resume { name } => {
            queues::run_pause_or_resume_command(session, &name, false).await?
        }
        TopicCommand::Purge(args) => purge::run_purge_command(session, &args, interrupt).await?,
        TopicCommand::Keys(args) => keys::run_keys_command(session, &args).await?,
        TopicCommand::Cancel(args) => queues::run_cancel_command(session, &args).await?,
        TopicCommand::GiveBack(args) => {
            queues::run_settle_record_command(session, &args, JobAction::GiveBack).await?
        }
        TopicCommand::DeadLetter(args) => {
            queues::run_settle_record_command(session, &args, JobAction::DeadLetter).await?
        }
        TopicCommand::Discard(args) => {
            queues::run_settle_record_command(session, &args, JobAction::Discard).await?
        }
        TopicCommand::Redrive(args) => redrive::run_redrive_command(session, args).await?,
        TopicCommand::RedriveOne(args) => queues::run_redrive_one_command(session, &args).await?,
        TopicCommand::Delete(args) => {
            removal::run_topic_delete_command(session, &args, interrupt).await?
        }
    }
    out.flush()
}

async fn describe_with_children(
    session: &CliSession,
    name: &str,
    out: &mut BufferedStdout,
) -> CliResult {
    let topic = session.describe_topic(name).await?;
    if session.json {
        return out.write_json_line(&topic);
    }
    describe(&topic, out)?;
    let schedules = schedule::names_in_topic(session, name).await;
    if !schedules.is_empty() {
        out.write_line(wrap_text(&format!(
            "\nschedules   {}",
            schedules.join(", ")
        )))?;
    }

    let mut fed = topic.children;
    if topic.attached && topic.parent != narad_wire::view::HIDDEN_TOPIC {
        fed = session.describe_topic(&topic.parent).await?.children;
        fed.retain(|child| child.id == topic.id);
    }
    if fed.is_empty() {
        return Ok(());
    }
    out.write_line(format_args!("\n{}", children::format_child_lag_table(&fed)))
}

async fn create_unless_it_exists(
    session: &CliSession,
    args: TopicCreateArgs,
    out: &mut BufferedStdout,
) -> CliResult {
    // Looking comes first, because a repeated creation could be refused for the user's quota.
    let wanted = existing::WantedTopic::of(&args);
    if wanted.report_if_it_exists(session, out).await? {
        return Ok(());
    }

    let created = create(session, args, out).await;
    let has_lost_race = created
        .as_ref()
        .is_err_and(|error| error.code == code_name(ErrorCode::TopicExists));
    if has_lost_race && wanted.report_if_it_exists(session, out).await? {
        return Ok(());
    }
    created
}

async fn create(
    session: &CliSession,
    args: TopicCreateArgs,
    out: &mut BufferedStdout,
) -> CliResult {
    if (args.settings.replace_waiting, args.settings.ordered) == (Some(true), Some(false)) {
        return Err(CliError::usage(
            "a topic with --replace-waiting is always ordered",
            "leave --ordered=false out",
        ));
    }

    let given = args.settings.describe();
    let (settings, _) = args.settings.named();
    let needed = release_needed_for(&settings);
    if let Some(parent) = args.parent {
        let partitions = args.partitions.unwrap_or(0);
        let attach = args.feed.to_attach_request(parent);
        let creating = session.create_child(&args.name, partitions, &settings, &attach);
        let attached = noting_finalization(session, needed, creating).await?;
        warn(&attached.topic);
        if !session.json {
            created(&attached.topic, &given, out)?;
        }
        return children::print_attach_result(session, &attached, out);
    }

    let partitions = args.partitions.unwrap_or(settings.default_partitions());
    let creating = session.create_topic(&args.name, partitions, None, &settings);
    let topic = noting_finalization(session, needed, creating).await?;

    warn(&topic);
    if session.json {
        out.write_json_line(&topic)
    } else {
        created(&topic, &given, out)
    }
}

/// Prints that a topic is created, after the `given` settings and notes on those that may surprise.
fn created(topic: &TopicView, given: &[String], out: &mut BufferedStdout) -> CliResult {
    if !given.is_empty() {
        stderr_line!("narad: its settings: {}", given.join(", "));
    }

    let settings = &topic.settings;
    if settings.retention_ms == 0 && settings.retention_bytes == 0 && !settings.delete_acked {
        stderr_line!(
            "narad: its records are kept for ever, also when acknowledged; see --delete-acked and --retention-ms"
        );
    }
    if topic.settings.ordered {
        stderr_line!("narad: it is ordered {ORDER_COST}; it cannot grow");
    }
    if settings.key_max_leases > 0 {
        stderr_line!(
            "narad: its records with keys wait while their partition's owner is down; it cannot grow"
        );
    }
    if settings.dedup_until_done && !settings.feed_only {
        stderr_line!(
            "narad: its dedup ids count until their jobs are done, whatever the window; producers may cancel jobs; it cannot grow"
        );
    }
    if let Some(rate) = describe_rate(topic).filter(|_| topic.partitions.len() > 1) {
        stderr_line!("narad: its rate is {rate}");
    }
    if !topic.dead_letter_sources.is_empty() {
        stderr_line!(
            "narad: it gets the dead letters of {}, also those that have waited for it",
            topic.dead_letter_sources.join(", ")
        );
    }

    out.write_line(format_args!(
        "topic {} is created: {}, {}",
        topic.name,
        count_with_noun(topic.partitions.len(), "partition", "partitions"),
        spread(topic)
    ))
}

/// Refuses a partition that the topic does not have.
pub(super) fn check_partition_exists(topic: &TopicView, partition: Option<u32>) -> CliResult {
    let count = topic.partitions.len();
    match partition {
        Some(partition) if partition as usize >= count => Err(CliError::new(
            "unknownPartition",
            format!("topic {} has no partition {partition}", topic.name),
            format!("its partitions are 0 to {}", count.saturating_sub(1)),
        )),
        _ => Ok(()),
    }
}

async fn list(session: &CliSession, out: &mut BufferedStdout) -> CliResult {
    let topics = session.describe_topics().await?;
    if session.json {
        return out.write_json_line(&json!({ "topics": topics }));
    }
    if topics.is_empty() {
        return out.write_line("no topics; narad topic create NAME makes one");
    }
    for topic in topics.iter().filter(|topic| topic.settings.paused) {
        stderr_line!("narad: {} is paused", topic.name);
    }
    out.write_line(topics_table(&topics))
}

fn describe(topic: &TopicView, out: &mut BufferedStdout) -> CliResult {
    out.write_line(format_args!(
        "topic       {} (incarnation {})",
        topic.name, topic.id
    ))?;
    if !topic.parent.is_empty() {
        let parent_note = if topic.attached {
            ""
        } else {
            " (for placement only; narad topic attach has it feed this topic)"
        };
        out.write_line(format_args!("parent      {}{parent_note}", topic.parent))?;
    }

    settings(topic, out)?;
    if !topic.dead_letter_sources.is_empty() {
        let sources = topic.dead_letter_sources.join(", ");
        out.write_line(format_args!("holds       the dead letters of {sources}"))?;
    }

    let failures = units::format_count(topic.failures);
    out.write_line(format_args!(
        "failures    {failures} since the partitions were opened"
    ))?;
    if topic.undispatched > 0 {
        let undispatched = units::format_count(topic.undispatched);
        out.write_line(format_args!(
            "in WALs     {undispatched} confirmed and on the way to their partitions"
        ))?;
    }

    out.write_line(format_args!("\n{}", partitions_table(topic)))?;
    for reason in RemainingRecordCounts::of_topic(topic)
        .withheld_reasons()
        .into_iter()
        .chain(pinned(topic))
        .chain(topic.warnings())
    {
        out.write_line(wrap_text(&reason))?;
    }

    if topic.dead_letter_missing {
        let dead_letter_topic = &topic.settings.dead_letter;
        out.write_line(wrap_text(&format!(
            "the dead-letter topic {dead_letter_topic} does not exist, so spent records stay here ({} now): create it, or \
             name another with narad topic alter {} --dead-letter",
            Count::sum(topic, |partition| partition.backlog.spent),
            topic.name
        )))?;
    }

    if topic
        .partitions
        .iter()
        .any(|partition| !partition.known && partition.failure.is_empty())
    {
        out.write_line(
            "\n?: the owner could not be asked now; narad cluster members shows who is alive",
        )?;
    }
    Ok(())
}

/// Lists the unacked records that keep much disk space from being freed, the worst first.
fn pinned(topic: &TopicView) -> Vec<String> {
    /// Most records listed. More than this indicate a common cause.
    const NAMED_MAX: usize = 5;
    let mut partitions: Vec<_> = topic.partitions.iter().collect();
    let much_bytes = if topic.at_quota {
        1
    } else {
        UNDELETABLE_ACKED_WARN_BYTES
    };
    partitions.retain(|partition| partition.backlog.pinned_bytes >= much_bytes);
    partitions.sort_by_key(|partition| std::cmp::Reverse(partition.backlog.pinned_bytes));
    let sentence = |partition: &&PartitionView| {
        let name = &topic.name;
        let index = partition.index;
        let offset = partition.frontier;
        format!(
            "the unfinished record {offset} of {name}/{index} keeps {} of acked records on the disk: see narad peek \
             --in-flight and --delayed, or end it with narad topic discard {name} --partition {index} --offset {offset}",
            units::format_size(partition.backlog.pinned_bytes)
        )
    };
    partitions.iter().take(NAMED_MAX).map(sentence).collect()
}

/// The topic's rate, and the share of each partition if it has several.
fn describe_rate(topic: &TopicView) -> Option<String> {
    let rate = &topic.settings.max_rate;
    let share = topic.max_rate_share()?;
    Some(match topic.partitions.len() {
        1 => rate.clone(),
        count => format!("{rate}, {share} for each of its {count} partitions"),
    })
}

/// Prints a topic's boolean settings.
fn switches(topic: &TopicView, out: &mut BufferedStdout) -> CliResult {
    let settings = &topic.settings;
    let feeds = match topic.children.is_empty() {
        true => "feed only   it has no consumers; its records wait until it has a child",
        false => {
            "feed only   it has no consumers; a record counts as acked once every child has it"
        }
    };
    let lines = [
        (
            settings.delete_acked,
            "deleted     once acked, every child has them, and their dedup ids count no more",
        ),
        (settings.feed_only, feeds),
        (settings.ordered, &format!("ordered     {ORDER_COST}")),
        (
            settings.replace_waiting,
            "replacing   a record replaces the waiting job of its key",
        ),
        (
            settings.fair || settings.key_max_leases > 0,
            "fair        the keys take turns",
        ),
        (
            settings.key_max_leases > 0,
            &format!("each key    at most {} in flight", settings.key_max_leases),
        ),
        (
            settings.paused,
            "paused      nothing is delivered; narad topic resume ends that",
        ),
    ];
    let mut on = lines.iter().filter(|(is_on, _)| *is_on);
    on.try_for_each(|(_, line)| out.write_line(line))
}

/// Prints the topic's warnings beside a command's result, in text or JSON.
fn warn(topic: &TopicView) {
    for warning in topic.warnings() {
        stderr_line!("narad: {warning}");
    }
}

/// Prints a topic's settings, one a line. Optional ones appear only where they are in use.
fn settings(topic: &TopicView, out: &mut BufferedStdout) -> CliResult {
    let settings = &topic.settings;
    let unless_zero = |value: u64, text: String, text_for_zero: &str| {
        if value == 0 {
            text_for_zero.to_owned()
        } else {
            text
        }
    };

    let visibility = settings.visibility_ms;
    let visibility = unless_zero(
        visibility,
        units::format_exact_millis(visibility),
        "default",
    );
    out.write_line(format_args!("visibility  {visibility}"))?;

    let age = unless_zero(
        settings.retention_ms,
        units::format_exact_millis(settings.retention_ms),
        "any age",
    );
    let size = settings.retention_bytes;
    let size = unless_zero(
        size,
        format!("{} a partition", units::format_size(size)),
        "any size",
    );
    out.write_line(format_args!("kept        {age}, {size}"))?;

    let record_max = u64::from(settings.max_record_bytes);
    let record_max = unless_zero(record_max, units::format_size(record_max), "default");
    out.write_line(format_args!("record max  {record_max}"))?;
    out.write_line(format_args!(
        "in flight   at most {} a partition",
        units::format_count(settings.max_leases.into())
    ))?;
    if let Some(rate) = describe_rate(topic) {
        out.write_line(format_args!("max rate    {rate}"))?;
    }
    switches(topic, out)?;

    let duplicates = Count::sum(topic, |partition| partition.backlog.duplicates);
    if settings.dedup_until_done
        || duplicates.records() > 0
        || ![0, DEDUP_WINDOW_MS].contains(&settings.dedup_window_ms)
    {
        let span = match settings.dedup_until_done {
            true => "until done, whatever the window".into(),
            false => format!(
                "for {}",
                units::format_exact_millis(settings.dedup_window_ms)
            ),
        };
        out.write_line(format_args!(
            "dedup       {span}; {} dropped since the partitions were opened",
            duplicates.of("repeat")
        ))?;
    }

    if settings.quota_bytes > 0 {
        let quota_note = if topic.at_quota {
            " (reached: produce is refused)"
        } else {
            ""
        };
        out.write_line(format_args!(
            "quota       {}{quota_note}",
            units::format_size(settings.quota_bytes)
        ))?;
    }

    match settings.retry_backoff.split_once("..") {
        Some((min, max)) if min == max => out.write_line(format_args!("retry after {min}"))?,
        Some((min, max)) => {
            out.write_line(format_args!("retry after {min}, doubling up to {max}"))?
        }
        None => {}
    }

    if settings.max_deliveries > 0 {
        let destination = if settings.dead_letter.is_empty() {
            "nowhere"
        } else {
            &settings.dead_letter
        };
        let missing_note = if topic.dead_letter_missing {
            " (missing)"
        } else {
            ""
        };
        out.write_line(format_args!(
            "deliveries  {}, then to {destination}{missing_note}",
            settings.max_deliveries
        ))?;
    }
    Ok(())
}
