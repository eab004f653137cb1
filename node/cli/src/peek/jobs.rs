//! `narad peek` of jobs with what their owners know of them: by state, by a searched text, or the
//! newest first.

use super::table::{detail_block, jobs_table};
use super::{BATCH, PeekArgs, none_failed};
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::replay::{fail_if_records_skipped, record_json};
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use crate::topic::queues::unreached_node_messages;
use narad_core::plural::count_with_noun;
use narad_text::units::format_count;
use narad_wire::client::{FoundJobs, JobSearch, JobState, JobView, Record};
use std::collections::BTreeSet;

/// What the pages so far have brought.
#[derive(Default)]
struct Totals {
    shown: u64,
    scanned: u64,
    skipped: u64,
    with_detail: u64,
    left_out: BTreeSet<String>,
}

fn first_page(args: &PeekArgs) -> JobSearch {
    let mut search = JobSearch::default();
    search.text = args.search.clone();
    search.state = args.state();
    search.partition = args.partition;
    search.newest = args.newest;
    search
}

pub(super) async fn show_jobs(session: &CliSession, args: &PeekArgs) -> CliResult {
    let jobs_max = args.count.unwrap_or(u64::MAX);
    let mut search = first_page(args);
    let mut has_more = true;
    let mut totals = Totals::default();
    let mut out = BufferedStdout::new();
    let mut progress = None;

    while totals.shown < jobs_max && has_more {
        search.max_records = (jobs_max - totals.shown).min(BATCH.0) as u32;
        let mut page = session.find_jobs(&args.topic, &search).await?;
        search.page_token = page.next_page_token.take();
        has_more = search.page_token.is_some();
        totals.add(&page);

        let mut print = || print_page(&mut out, &page.jobs, args, session.json);
        match &progress {
            Some(SearchProgress { display, .. }) => display.suspend(print)?,
            None => print()?,
        }

        // A search that ends with its first page needs no progress.
        if args.search.is_some() && totals.shown < jobs_max && has_more {
            if progress.is_none() {
                progress = Some(SearchProgress::start(session, args).await);
            }
            if let Some(progress) = &progress {
                progress.show(&totals);
            }
        }
    }

    drop(progress);
    totals.print(args, session.json);
    fail_if_records_skipped(totals.skipped)?;
    if totals.left_out.is_empty() {
        return Ok(());
    }

    // A script must not take an incomplete search for proof that there is no such job.
    if args.search.is_some() || args.newest {
        let message = "the jobs of some partitions were not looked at";
        let hint = "run it again when narad cluster members shows their owners alive";
        return Err(CliError::new("incomplete", message, hint));
    }
    none_failed(&session.describe_topic(&args.topic).await?, args)
}

fn print_page(
    out: &mut BufferedStdout,
    jobs: &[JobView<Record>],
    args: &PeekArgs,
    as_json: bool,
) -> CliResult {
    if as_json {
        jobs.iter()
            .try_for_each(|job| out.write_json_line(&job_json(job)))?;
    } else if !jobs.is_empty() {
        out.write_line(jobs_table(jobs, args.state()))?;
        let mut details = jobs.iter().filter(|_| args.detail).filter_map(detail_block);
        details.try_for_each(|block| out.write_line(block))?;
    }

    // What a search has found is seen at once, and stays if it is stopped.
    out.flush()
}

struct SearchProgress {
    display: ProgressDisplay,
    /// The unfinished jobs, if their owners have told.
    total: Option<u64>,
}

impl SearchProgress {
    async fn start(session: &CliSession, args: &PeekArgs) -> Self {
        let topic = session.describe_topic(&args.topic).await.ok();
        let total = topic.map(|topic| {
            let all = topic.partitions.iter();
            let searched = all.filter(|view| args.partition.is_none_or(|only| only == view.index));
            searched.map(|view| view.unfinished()).sum()
        });

        let display = ProgressDisplay::new(session.json);
        Self { display, total }
    }

    fn show(&self, totals: &Totals) {
        let total = self.total.filter(|total| *total >= totals.scanned);
        let of = total.map_or_else(String::new, |total| format!(" of {}", format_count(total)));
        let scanned = format_count(totals.scanned);
        let found = format_count(totals.shown);

        let message = format!("{scanned}{of} jobs searched, {found} found; Ctrl-C stops");
        self.display.set_message(message);
    }
}

impl Totals {
    fn add(&mut self, page: &FoundJobs<Record>) {
        self.shown += page.jobs.len() as u64;
        self.scanned += page.scanned;
        self.skipped += page.skipped;
        self.with_detail += page.jobs.iter().filter(|job| job.detail.is_some()).count() as u64;
        self.left_out
            .extend(unreached_node_messages(&page.unreached));
    }

    fn print(&self, args: &PeekArgs, as_json: bool) {
        if as_json {
            let mut totals = serde_json::json!({
                "records": self.shown,
                "skipped": self.skipped,
                "left_out": self.left_out,
            });
            if args.search.is_some() {
                totals["scanned"] = self.scanned.into();
            }
            stderr_line!("{totals}");
            return;
        }

        let mut shown = count_with_noun(format_count(self.shown), "record", "records") + " shown";
        if args.search.is_some() {
            shown += &format!(" of {} searched", format_count(self.scanned));
        }
        let more = match self.with_detail > 0 && !args.detail {
            true => "--detail shows their stack traces, and --json their keys and headers too",
            false => "--json has their keys and headers",
        };

        stderr_line!("narad: {shown}, none taken; {more}");
        for line in &self.left_out {
            stderr_line!("narad: {line}");
        }
    }
}

fn job_json(job: &JobView<Record>) -> serde_json::Value {
    let mut line = record_json(job.offset, &job.record);
    line["partition"] = job.partition.into();
    line["deliveries"] = job.deliveries.into();
    line["state"] = job.state.map(JobState::name).into();
    line["held_ms"] = job.held_ms.into();
    line["due_in_ms"] = job.due_in_ms.into();
    line["holder"] =
        serde_json::json!({ "name": job.consumer, "user": job.user, "address": job.address });

    if let Some(reason) = &job.reason {
        line["reason"] = reason.as_str().into();
    } else if job.reason_lost {
        line["reason_kept"] = false.into();
    }
    if let Some(detail) = &job.detail {
        line["detail"] = detail.as_str().into();
    }

    line
}
