//! `narad topic keys`: the keys that have the most jobs.

use super::queues::unreached_node_messages;
use crate::connect::CliSession;
use crate::error::CliResult;
use crate::number::whole;
use crate::terminal::output::{escape_bytes, print_result, render_table, table_with_headers};
use narad_core::leases::LISTED_KEYS_MAX;
use narad_core::plural::count_with_noun;
use narad_text::json::keys::KeysJson;
use narad_text::units;
use narad_wire::client::{KeyJobs, KeysView};

/// A longer key is cut short in text, so that it does not push the figures off the screen.
const SHOWN_KEY_CHARS: usize = 120;

/// The arguments of `narad topic keys`.
#[derive(Debug, clap::Args)]
pub struct KeysArgs {
    /// The topic
    name: String,
    /// The most keys to list, up to 100
    #[arg(long, value_name = "N", default_value_t = KeysView::DEFAULT_MAX_KEYS, value_parser = whole::<u32>(1..=LISTED_KEYS_MAX as u64))]
    max: u32,
}

/// A key as one line of text. The quotes show where it begins and ends, and that it is no remark.
pub(super) fn quoted_key(key: &[u8]) -> String {
    let text = escape_bytes(key).replace('\t', "\\t");
    match text.char_indices().nth(SHOWN_KEY_CHARS) {
        Some((end, _)) => format!("\"{}\"... ({} bytes)", &text[..end], key.len()),
        None => format!("\"{text}\""),
    }
}

fn cells(jobs: &KeyJobs) -> Vec<String> {
    let age = match jobs.ready {
        0 => "-".into(),
        _ => units::format_millis(jobs.oldest_ready_ms),
    };

    // The key comes last, where neither its width nor its direction can disturb another column.
    vec![
        units::format_count(jobs.ready),
        units::format_count(jobs.in_flight),
        units::format_count(jobs.delayed),
        age,
        jobs.partition.to_string(),
        jobs.key.as_deref().map_or("(no key)".into(), quoted_key),
    ]
}

fn describe(view: &KeysView) -> String {
    let mut lines = Vec::new();

    if !view.keys.is_empty() {
        let heads = [
            ">ready",
            ">in flight",
            ">delayed",
            ">oldest ready",
            ">partition",
            "key",
        ];
        let mut rows = table_with_headers(&heads);
        rows.add_rows(view.keys.iter().map(cells));
        lines.push(render_table(&rows));
    } else if view.unindexed == 0 && view.unreached.is_empty() {
        lines.push("no key has an unfinished job".into());
    }

    if view.unindexed > 0 {
        let jobs = count_with_noun(units::format_count(view.unindexed), "job is", "jobs are");
        lines.push(format!(
            "{jobs} not indexed, and left out: a fair topic indexes no delayed jobs, an ordered one \
             only what workers need, and any index can be full or still loading"
        ));
    }
    lines.extend(unreached_node_messages(&view.unreached));
    lines.join("\n")
}

pub(super) async fn run_keys_command(session: &CliSession, args: &KeysArgs) -> CliResult {
    let view = session.keys(&args.name, args.max).await?;
    print_result(session.json, &KeysJson::from(&view), describe(&view))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_cannot_steer_the_terminal() {
        assert_eq!(quoted_key(b"a\x1b[2J\n\t\xff"), r#""a\x1b[2J\n\t\xff""#);
    }

    #[test]
    fn a_long_key_is_marked_as_cut_short() {
        let shown = quoted_key("é".repeat(500).as_bytes());

        assert!(shown.ends_with("é\"... (1000 bytes)"), "{shown}");
    }
}
