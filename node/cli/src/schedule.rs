//! `narad schedule`.

use crate::cluster::noting_finalization;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::records::parse_header;
use crate::terminal::output::{print_result, print_warning, render_rows};
use humantime::format_duration;
use narad_core::features::Feature;
use narad_core::ids::WallMs;
use narad_core::meta::ScheduledJob;
use narad_core::record::{Extras, Fields};
use narad_text::cron::{format_in_zone, weekday_in_zone};
use narad_text::json::schedule::{ScheduleJson, SchedulesJson};
use narad_text::units::parse_duration_requiring_unit;
use narad_text::wall_clock::wall_ms;
use narad_wire::error::{ErrorCode, Subcode, WireError, WireFault};
use narad_wire::view::{Schedule, ScheduleView};
use serde_json::json;
use std::time::Duration;

/// How much of a value a row shows.
const VALUE_MAX_CHARS: usize = 30;

/// The subcommands of `narad schedule`.
#[derive(Debug, clap::Subcommand)]
pub enum ScheduleCommand {
    /// Create or replace a schedule, and print its next three times
    #[command(
        after_help = "Setting it again is harmless: a pause stays, and with the same timing so does the next run.\n\n\
                      Example: narad schedule set reports nightly --cron '30 2 * * *' --zone Europe/Berlin --value sales"
    )]
    Set(SetArgs),
    /// List schedules with their next and last runs
    List {
        /// The topic (default: all that you may see)
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        topic: Option<String>,
    },
    /// Let a schedule's times pass without a run
    Pause(Named),
    /// End a pause; nothing is caught up
    Resume(Named),
    /// Produce a schedule's job now, beside its regular runs
    Run(Named),
    /// Delete a schedule; its jobs stay
    Delete(Named),
}

/// A topic and one of its schedules.
#[derive(Debug, clap::Args)]
pub struct Named {
    /// The topic
    topic: String,
    /// The schedule's name
    name: String,
}

/// The arguments of `narad schedule set`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("timing").required(true))]
pub struct SetArgs {
    #[command(flatten)]
    named: Named,
    /// Minute, hour, day of the month, month and weekday, as in '30 2 * * *'; or as in @daily
    #[arg(long, value_name = "EXPRESSION", group = "timing")]
    cron: Option<String>,
    /// The time zone of --cron, as in Europe/Berlin (default: UTC)
    #[arg(long, conflicts_with = "every", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    zone: Option<String>,
    /// Run at the multiples of this time since 1970, as in 15m; at least 1s
    #[arg(long, value_name = "TIME", group = "timing", value_parser = parse_duration_requiring_unit)]
    every: Option<u64>,
    /// The job's value (default: empty)
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    value: Option<String>,
    /// The job's key
    #[arg(long)]
    key: Option<String>,
    /// A header of the job; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_header)]
    header: Vec<(String, String)>,
    /// Store no run while a job with this id is unfinished; the topic needs --dedup-until-done
    #[arg(long, value_name = "ID")]
    dedup_id: Option<String>,
    /// Skip a run that would be later than this, as in 10m (default: no run is too late)
    #[arg(long, value_name = "TIME", value_parser = parse_duration_requiring_unit)]
    max_late: Option<u64>,
}

impl ScheduleCommand {
    pub(crate) fn changes_cluster(&self) -> bool {
        !matches!(self, Self::List { .. })
    }
}

impl SetArgs {
    fn schedule(&self) -> Schedule {
        let mut schedule = Schedule::cron(self.cron.as_deref().unwrap_or_default())
            .zone(self.zone.as_deref().unwrap_or_default())
            .value(self.value.clone().unwrap_or_default());
        // On the wire 0 is none, and must not make a node ignore the flag.
        schedule.every_ms = self.every.map_or(0, |ms| ms.max(1));
        schedule.max_late_ms = self.max_late.map_or(0, |ms| ms.max(1));

        let fields = Fields {
            dedup_id: self.dedup_id.as_deref().map(str::as_bytes),
            ..Fields::default()
        };
        let headers = self.header.iter();
        let headers = headers.map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        schedule.job.extras = Extras::new(fields, headers);
        schedule.job.key = self.key.clone().map(String::into_bytes);
        schedule
    }
}

impl Named {
    fn unknown(&self) -> CliError {
        let Self { topic, name } = self;
        let fault = WireFault::new(
            ErrorCode::Refused,
            format!("{topic} has no schedule {name:?}"),
        )
        .hint(format!("see narad schedule list {topic}"))
        .detail(Subcode::UnknownSchedule);
        WireError::from(fault).into()
    }
}

fn time(view: &ScheduleView, ms: u64) -> String {
    match ms {
        0 => "-".into(),
        _ => format_in_zone(WallMs(ms), &view.zone),
    }
}

/// The weekday shows at once if an expression came from a scheduler that numbers them differently.
fn next_time(view: &ScheduleView, ms: u64) -> String {
    let weekday = weekday_in_zone(WallMs(ms), &view.zone);
    format!("{} ({weekday})", time(view, ms))
}

fn timing(view: &ScheduleView) -> String {
    match view.every_ms {
        0 => format!("{} {}", view.cron, view.zone),
        interval_ms => format!(
            "every {}",
            format_duration(Duration::from_millis(interval_ms))
        ),
    }
}

fn next_runs(view: &ScheduleView) -> String {
    if view.paused {
        return "it is paused until narad schedule resume".into();
    }

    let times = view
        .next_runs_ms
        .iter()
        .map(|ms| format!("\n  {}", next_time(view, *ms)));
    format!("its next runs are:{}", String::from_iter(times))
}

fn short_value(view: &ScheduleView) -> String {
    let Some(job) = &view.job else {
        return "?".into();
    };

    let text = String::from_utf8_lossy(&job.value);
    let mut shown = String::from_iter(text.chars().take(VALUE_MAX_CHARS));
    if shown.len() < text.len() {
        shown.push('…');
    }
    shown.replace(char::is_control, " ")
}

fn full_name(view: &ScheduleView) -> String {
    format!("{}/{}", view.topic, view.name)
}

fn listing(topic: Option<&str>, views: &[ScheduleView]) -> String {
    if views.is_empty() {
        return match topic {
            Some(topic) => format!("{topic} has no schedules"),
            None => "no topic that you may see has a schedule".into(),
        };
    }

    let mut rows = Vec::new();
    let mut problems = String::new();
    for view in views {
        let name = topic.map_or_else(|| full_name(view), |_| view.name.clone());
        let next = match view.next_runs_ms.first() {
            None if view.paused => "paused".into(),
            None => "-".into(),
            Some(ms) => next_time(view, *ms),
        };
        // A healthy run is on its way for a moment, and is not overdue.
        let overdue_ms = match view.problem.is_empty() {
            true => 0,
            false => view.pending_run_ms,
        };
        rows.push(vec![
            name.clone(),
            timing(view),
            next,
            time(view, overdue_ms),
            time(view, view.last_run_ms),
            view.runs.to_string(),
            view.skipped.to_string(),
            short_value(view),
        ]);

        let problem = &view.problem;
        if overdue_ms > 0 {
            problems += &format!("\nschedule {name} failed to store a run: {problem}");
        } else if !problem.is_empty() {
            problems += &format!("\nschedule {name}: {problem}");
        }
    }

    let heads = [
        "schedule",
        "timing",
        "next run",
        "overdue run?",
        "last run",
        ">runs",
        ">skipped",
        "value?",
    ];
    render_rows(&heads, &rows) + &problems
}

/// For a command that only mentions schedules, and so does not fail without them.
fn or_none(
    session: &CliSession,
    listed: Result<Vec<ScheduleView>, WireError>,
) -> impl Iterator<Item = ScheduleView> + use<> {
    if let Err(error) = &listed {
        let warning = format!("which schedules this concerns is not known: {error}");
        print_warning(&warning, session.json);
    }
    listed.into_iter().flatten()
}

pub(crate) async fn names_in_topic(session: &CliSession, topic: &str) -> Vec<String> {
    let views = or_none(session, session.list_schedules(topic).await);
    views.map(|view| view.name).collect()
}

/// The schedules whose runs need this user's grants, each with its topic.
pub(crate) async fn names_set_by(session: &CliSession, user: &str) -> Vec<String> {
    let views = or_none(session, session.list_schedules("").await);
    let own = views.filter(|view| view.user == user);
    own.map(|view| full_name(&view)).collect()
}

async fn run_now(session: &CliSession, named: &Named) -> CliResult {
    let Named { topic, name } = named;
    let views = session.list_schedules(topic).await?;
    let view = views.iter().find(|view| view.name == *name);
    let Some(job) = &view.ok_or_else(|| named.unknown())?.job else {
        let fault = WireFault::new(
            ErrorCode::Refused,
            format!("reading the job needs the grant consume:{topic}"),
        )
        .hint("an administrator can add it with narad user grant")
        .detail(Subcode::MissingGrant);
        return Err(WireError::from(fault).into());
    };

    let now = wall_ms();
    let record = ScheduledJob::of(job).record_for_run(name, now);
    let mut results = session.produce_once(topic, &[record], None).await?;
    let is_duplicate = results.remove(0).map_err(WireError::from)?.is_duplicate;

    let text = match is_duplicate {
        true => {
            format!("a job with the dedup id of {name} is unfinished, so this one was dropped")
        }
        false => format!("produced a job of {name}"),
    };
    let value = json!({ "name": name, "run_at_ms": now.0, "duplicate": is_duplicate });
    print_result(session.json, &value, text)
}

pub(super) async fn run_schedule_command(
    session: &CliSession,
    command: ScheduleCommand,
) -> CliResult {
    let (view, text) = match command {
        ScheduleCommand::List { topic } => {
            let views = match &topic {
                Some(topic) => session.list_schedules(topic).await?,
                None => session.list_schedules("").await?,
            };
            let value = SchedulesJson::from(views.as_slice());
            return print_result(session.json, &value, listing(topic.as_deref(), &views));
        }
        ScheduleCommand::Run(named) => return run_now(session, &named).await,
        ScheduleCommand::Set(args) => {
            let Named { topic, name } = &args.named;
            let schedule = args.schedule();
            let setting = session.set_schedule(topic, name, &schedule);
            let needed = Some(Feature::Schedules.since());
            let view = noting_finalization(session, needed, setting).await?;
            let text = format!("schedule {name} is set; {}", next_runs(&view));
            (view, text)
        }
        ScheduleCommand::Pause(Named { topic, name }) => {
            let view = session.pause_schedule(&topic, &name, true).await?;
            (view, format!("schedule {name} is paused"))
        }
        ScheduleCommand::Resume(Named { topic, name }) => {
            let view = session.pause_schedule(&topic, &name, false).await?;
            let text = format!("schedule {name} is resumed; {}", next_runs(&view));
            (view, text)
        }
        ScheduleCommand::Delete(named) => {
            let deleted = session.delete_schedule(&named.topic, &named.name).await?;
            let view = deleted.ok_or_else(|| named.unknown())?;
            (view, format!("schedule {} is deleted", named.name))
        }
    };

    print_result(session.json, &ScheduleJson::from(&view), text)
}
