//! `narad topic purge`, of a whole topic or of one key.

use super::keys::quoted_key;
use super::queues::unreached_node_messages;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{ProgressDisplay, print_result};
use crate::terminal::question::require_yes;
use narad_core::plural::count_with_noun;
use narad_text::json::payload::encode_text_or_base64;
use narad_text::units;
use narad_wire::client::{KeyPurgeView, PurgeView};
use narad_wire::error::WireError;
use serde_json::json;
use std::ffi::OsString;
use std::io::{IsTerminal, Write};

/// The arguments of `narad topic purge`.
#[derive(Debug, clap::Args)]
pub struct PurgeArgs {
    /// The topic
    name: String,
    /// Only the records with this key, in a fair, ordered or replacing topic
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    key: Option<OsString>,
    /// Only count the records
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not ask on a terminal
    #[arg(long)]
    yes: bool,
    /// Also free all dedup ids, so that the purged jobs can be produced again at once
    #[arg(long)]
    forget_ids: bool,
}

impl PurgeArgs {
    fn key(&self) -> Option<&[u8]> {
        self.key.as_ref().map(|key| key.as_encoded_bytes())
    }

    /// What is purged, in words.
    fn subject(&self) -> String {
        match self.key() {
            Some(key) => format!("key {} in {}", quoted_key(key), self.name),
            None => self.name.clone(),
        }
    }

    async fn send(&self, session: &CliSession, is_dry_run: bool) -> Result<PurgeView, WireError> {
        match self.key() {
            Some(key) => Ok(session.purge_key(&self.name, key, is_dry_run).await?.purged),
            None if self.forget_ids => session.purge_topic_and_ids(&self.name, is_dry_run).await,
            None => session.purge_topic(&self.name, is_dry_run).await,
        }
    }
}

fn purged_records(view: &PurgeView) -> String {
    let at_least = if view.unreached.is_empty() {
        ""
    } else {
        "at least "
    };
    format!(
        "{at_least}{}",
        count_with_noun(units::format_count(view.records), "record", "records")
    )
}

/// Tells the user which dedup ids and related records a purge does not remove.
async fn note_relatives(session: &CliSession, args: &PurgeArgs) -> CliResult {
    let name = &args.name;
    let topic = session.locate(name).await?.topic;
    let progress = ProgressDisplay::new(session.json);

    // A purge of a key has no such choice to make.
    if args.key.is_none() && !args.forget_ids && !topic.settings.dedup_until_done {
        progress.print_notice(
            "any dedup ids of purged records still count until their window ends; --forget-ids frees them",
        );
    }
    if topic.attached {
        let parent = &topic.parent;
        progress.print_notice(&format!("what {parent} has not fed to {name} yet, delayed records too, still comes; narad topic children {parent} counts it"));
    }
    if !topic.children.is_empty() {
        progress.print_notice(&format!(
            "the children of {name} keep their records, and still get the purged ones"
        ));
    }
    Ok(())
}

/// Counts what a purge would end, and fails unless the user agrees to it.
async fn confirm(session: &CliSession, args: &PurgeArgs, interrupt: &mut Interrupt) -> CliResult {
    let is_dry_run = true;
    let preview = interrupt
        .run_abortable_query(args.send(session, is_dry_run))
        .await?;
    unreached_node_messages(&preview.unreached).for_each(|line| stderr_line!("narad: {line}"));

    let _ = write!(
        std::io::stderr(),
        "narad: end {} of {}{}, also those in flight or delayed? [y/N] ",
        purged_records(&preview),
        args.subject(),
        session.in_context
    );

    require_yes(interrupt, "nothing was purged").await
}

/// Repeats the purge of a key for as long as an owner is at work on it. Each call waits at the
/// owners for some seconds.
async fn purge_key_to_end(
    session: &CliSession,
    args: &PurgeArgs,
    key: &[u8],
    interrupt: &mut Interrupt,
) -> CliResult<PurgeView> {
    let progress = ProgressDisplay::new(session.json);
    let is_dry_run = false;
    let first_call = session.purge_key(&args.name, key, is_dry_run);
    let Some(answer) = interrupt.unless_interrupted(first_call).await else {
        let hint = "if it has, it goes on, and the same command waits for it";
        return Err(CliError::interrupted("the purge may have begun", hint));
    };
    let mut answer = answer?;

    while answer.remaining > 0 {
        let ended_count = answer.purged.records;
        let so_far = format!(
            "the purge of {} has ended {} so far",
            args.subject(),
            count_with_noun(units::format_count(ended_count), "record", "records")
        );
        let remaining = units::format_count(answer.remaining);
        progress.set_message(format!("{so_far}; up to {remaining} to look through"));

        let repeat = session.purge_key(&args.name, key, is_dry_run);
        let Some(repeated) = interrupt.unless_interrupted(repeat).await else {
            return Err(CliError::interrupted(&so_far, KeyPurgeView::RUNNING_HINT));
        };
        answer = repeated.inspect_err(|_| progress.print_notice(&so_far))?;
        answer.purged.records += ended_count;
    }
    Ok(answer.purged)
}

fn print_outcome(session: &CliSession, args: &PurgeArgs, view: &PurgeView) -> CliResult {
    let mut result = json!({ "topic": args.name, "dry_run": args.dry_run, "records": view.records, "unreached": view.unreached });
    if let Some((key, encoding)) = args.key().map(encode_text_or_base64) {
        result["key"] = json!(key);
        if let Some(encoding) = encoding {
            result["key_encoding"] = json!(encoding);
        }
    }

    let verb = if args.dry_run {
        "would end"
    } else {
        "has ended"
    };
    let ids_note = if args.forget_ids && !args.dry_run {
        "; its dedup ids are free"
    } else {
        ""
    };
    print_result(
        session.json,
        &result,
        format_args!(
            "the purge of {} {verb} {}{ids_note}",
            args.subject(),
            purged_records(view)
        ),
    )
}

pub(super) async fn run_purge_command(
    session: &CliSession,
    args: &PurgeArgs,
    interrupt: &mut Interrupt,
) -> CliResult {
    if args.key.is_some() && args.forget_ids {
        return Err(CliError::usage(
            "--forget-ids would free the ids of all keys, so it does not go with --key",
            "leave it out; with --dedup-until-done, a purged job's id is free at once",
        ));
    }

    interrupt
        .run_abortable_query(note_relatives(session, args))
        .await?;
    if !args.dry_run && !args.yes && std::io::stdin().is_terminal() {
        confirm(session, args, interrupt).await?;
    }
    let view = match args.key() {
        Some(key) if !args.dry_run => purge_key_to_end(session, args, key, interrupt).await?,
        _ => args.send(session, args.dry_run).await?,
    };

    // In text, a real purge that has missed nodes is reported only by the error below.
    if view.unreached.is_empty() || session.json || args.dry_run {
        print_outcome(session, args, &view)?;
    }

    if view.unreached.is_empty() {
        return Ok(());
    }
    if !args.dry_run {
        return Err(CliError::new(
            "unavailable",
            view.failure(),
            PurgeView::HINT,
        ));
    }

    let message = Vec::from_iter(unreached_node_messages(&view.unreached)).join("; ");
    let hint = "nothing was purged; a purge may end more records than were counted";
    Err(CliError::new("unavailable", message, hint))
}
