//! `narad topic`: attach and children.

use crate::connect::CliSession;
use crate::error::CliResult;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, render_table, table_with_headers, wrap_text};
use crate::terminal::screen;
use clap::{Args, ValueEnum};
use narad_text::units;
use narad_wire::view::{Attach, AttachedView, ChildView};
use serde_json::json;

/// Where a child begins in its parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ChildStartPosition {
    /// With the next record
    Tail,
    /// With the oldest record that the parent still holds
    Start,
}

/// How a child is fed.
#[derive(Debug, Args)]
pub struct FeedArgs {
    /// Delay after the parent has stored a record: 1s to 365d
    #[arg(long, value_name = "TIME", requires = "parent", value_parser = units::parse_ms::<u64>)]
    pub delay: Option<u64>,
    /// Begin at the parent's tail (the default), or at its start
    #[arg(
        long,
        value_name = "WHERE",
        requires = "parent",
        hide_possible_values = true
    )]
    pub from: Option<ChildStartPosition>,
}

impl FeedArgs {
    pub(super) fn to_attach_request(&self, parent: String) -> Attach {
        Attach {
            parent,
            delay_ms: self.delay.unwrap_or(0),
            from_start: self.from == Some(ChildStartPosition::Start),
        }
    }
}

/// Prints where a newly attached child starts in its parent.
pub(super) fn print_attach_result(
    session: &CliSession,
    view: &AttachedView,
    out: &mut BufferedStdout,
) -> CliResult {
    if session.json {
        return out.write_json_line(view);
    }

    let format_offset = |(index, begin): (u64, &u64)| {
        if view.unanswered.contains(&index) {
            "?".to_owned()
        } else {
            begin.to_string()
        }
    };
    let offsets: Vec<String> = (0..).zip(&view.begins).map(format_offset).collect();
    let begins = if offsets.is_empty() {
        "with the oldest records there".to_owned()
    } else {
        format!("at offsets {}", offsets.join(", "))
    };

    out.write_line(wrap_text(&format!(
        "topic {} is attached to {} (epoch {}) and begins {begins}",
        view.topic.name, view.topic.parent, view.epoch
    )))?;
    if !view.unanswered.is_empty() {
        out.write_line(
            "?: the owner did not answer; it begins with what it stored in the last minute",
        )?;
    }
    Ok(())
}

pub(super) async fn run_topic_children_command(
    session: &CliSession,
    parent: &str,
    watch: bool,
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
) -> CliResult {
    let look = async || {
        let children = session.describe_topic(parent).await?.children;
        Ok(if session.json {
            json!({"parent": parent, "children": children}).to_string()
        } else if children.is_empty() {
            format!("no children; narad topic create NAME --parent {parent} makes one")
        } else {
            format_child_lag_table(&children)
        })
    };
    if watch {
        screen::poll_and_redraw(session.json, interrupt, out, look).await
    } else {
        out.write_line(look().await?)
    }
}

/// Formats a table of child topics and their lag.
pub(super) fn format_child_lag_table(children: &[ChildView]) -> String {
    let mut rows = table_with_headers(&[
        "child",
        ">epoch",
        ">delay",
        ">lag records",
        ">lag bytes",
        ">overdue",
        ">dropped",
        ">delayed",
    ]);

    for child in children {
        let at_least = if child.lag_complete { "" } else { "+" };
        let format_time = |ms| {
            if ms == 0 {
                "-".to_owned()
            } else {
                units::format_millis(ms)
            }
        };
        rows.add_row(vec![
            child.name.clone(),
            child.epoch.to_string(),
            format_time(child.delay_ms),
            units::format_count(child.lag_records) + at_least,
            units::format_size(child.lag_bytes) + at_least,
            format_time(child.lag_ms) + at_least,
            units::format_count(child.dropped_records) + at_least,
            units::format_count(child.not_due_records) + at_least,
        ]);
    }

    let is_complete = children.iter().all(|child| child.lag_complete);
    render_table(&rows)
        + if is_complete {
            ""
        } else {
            "\n+: at least; an owner of the parent did not answer"
        }
}
