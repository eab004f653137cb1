//! Jobs as a table for people, with users' text escaped.

use crate::terminal::output::{escape_bytes, render_rows};
use crate::topic::queues::lease_holder_table_cells;
use narad_text::units::format_millis;
use narad_wire::client::{JobState, JobView, Record};

/// Characters of a value that a table shows.
const VALUE_CHARS: usize = 30;
/// Characters of a reason that a table shows, in a few lines.
const REASON_CHARS: usize = 160;

/// The first characters of what a user wrote, escaped for a table.
fn excerpt(bytes: &[u8], most_chars: usize) -> String {
    let text = escape_bytes(&bytes[..bytes.len().min(4 * most_chars + 4)]).replace('\t', " ");
    let mut chars = text.chars();
    let shown = String::from_iter(chars.by_ref().take(most_chars));
    shown + chars.next().map_or("", |_| "…")
}

/// Renders jobs that are all in one `state`, or in any.
pub(super) fn jobs_table(jobs: &[JobView<Record>], state: Option<JobState>) -> String {
    let state_heads: &[_] = match state {
        None => &["state"],
        Some(JobState::Waiting) => &[],
        Some(JobState::InFlight) => &[">held", ">ends in", "consumer", "user", "address"],
        Some(JobState::Delayed) => &[">due in"],
    };
    let first_heads = [">partition", ">offset", ">deliveries"];
    let heads = [&first_heads, state_heads, &["value", "reason?"]].concat();

    let rows = jobs.iter().map(|job| {
        let mut row = vec![
            job.partition.to_string(),
            job.offset.to_string(),
            job.deliveries.to_string(),
        ];
        match state {
            None => row.push(job.state.map_or("", JobState::name).replace('_', " ")),
            Some(JobState::Waiting) => {}
            Some(JobState::InFlight) => {
                let holder = [&*job.consumer, &job.user, &job.address];
                row.extend([job.held_ms, job.due_in_ms].map(format_millis));
                row.extend(lease_holder_table_cells(holder));
            }
            Some(JobState::Delayed) => row.push(format_millis(job.due_in_ms)),
        }

        row.push(excerpt(&job.record.value, VALUE_CHARS));
        row.push(match &job.reason {
            Some(reason) => excerpt(reason.as_bytes(), REASON_CHARS),
            None if job.reason_lost => "(not kept)".into(),
            None => String::new(),
        });
        row
    });

    render_rows(&heads, &Vec::from_iter(rows))
}

/// A job's detail under a heading. Its lines are indented, so that none can pass for a heading.
pub(super) fn detail_block(job: &JobView<Record>) -> Option<String> {
    let mut block = format!("\npartition {}, offset {}:", job.partition, job.offset);
    for line in job.detail.as_ref()?.lines() {
        block += "\n    ";
        block += &escape_bytes(line.as_bytes());
    }

    Some(block)
}
