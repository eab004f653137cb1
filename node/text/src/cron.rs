//! The times of a schedule: a cron expression in a time zone, or an interval.
//!
//! Only the classic five fields and their nicknames are accepted. What is accepted once must keep
//! its meaning in every later release, and the library's extensions mean different things in other
//! schedulers.

use croner::parser::{CronParser, FixedTimeRule};
use croner::{Cron, JobType};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use narad_core::ids::WallMs;
use narad_core::meta::Timing;
use narad_core::scheduler::next_multiple;

/// Longer than any sensible expression. Every node keeps it in memory.
const EXPRESSION_MAX_BYTES: usize = 256;
const FIELDS: [&str; 5] = ["minute", "hour", "day of the month", "month", "weekday"];
/// The lowest and the highest number of each field.
const RANGES: [(u32, u32); 5] = [(0, 59), (0, 23), (1, 31), (1, 12), (0, 7)];
const MONTHS: &str = "jan feb mar apr may jun jul aug sep oct nov dec";
const WEEKDAYS: &str = "sun mon tue wed thu fri sat";
const NICKNAMES: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];
/// Places for the abbreviations that people often write as zones.
const ABBREVIATIONS: [(&str, &str); 12] = [
    ("PST", "America/Los_Angeles"),
    ("PDT", "America/Los_Angeles"),
    ("MDT", "America/Denver"),
    ("CST", "America/Chicago or Asia/Shanghai"),
    ("CDT", "America/Chicago"),
    ("EDT", "America/New_York"),
    ("BST", "Europe/London"),
    ("CEST", "Europe/Berlin"),
    ("IST", "Asia/Kolkata"),
    ("JST", "Asia/Tokyo"),
    ("AEST", "Australia/Sydney"),
    ("AEDT", "Australia/Sydney"),
];
/// The year 4960. The library searches until 5000, and forty years have every kind of day.
const LAST_YEARS_BEGIN: WallMs = WallMs(94_355_366_400_000);

/// A [`Timing`] that is ready to be evaluated.
pub struct Timetable(Times);

enum Times {
    Cron(Box<Cron>, TimeZone),
    Every(u64),
}

impl Timetable {
    /// # Errors
    /// A sentence for the user about the expression or the zone.
    pub fn new(timing: &Timing) -> Result<Self, String> {
        Ok(Self(match timing {
            Timing::Every { interval_ms } => Times::Every(*interval_ms),
            Timing::Cron { expression, zone } => {
                Times::Cron(Box::new(parse_expression(expression)?), find_zone(zone)?)
            }
        }))
    }

    /// The first time that is later than `time`.
    pub fn next_after(&self, time: WallMs) -> Option<WallMs> {
        let (cron, zone) = match &self.0 {
            Times::Every(interval_ms) => return next_multiple(*interval_ms, time),
            Times::Cron(cron, zone) => (cron, zone),
        };

        let second = Timestamp::from_second(i64::try_from(time.0 / 1_000).ok()?).ok()?;
        let next = occurrence_after(cron, second, zone.clone());
        let next = end_of_gap_with_run(cron, zone, second, next).or(next)?;
        u64::try_from(next.as_millisecond()).ok().map(WallMs)
    }

    /// The times after `time`, in order.
    pub fn times_after(&self, time: WallMs) -> impl Iterator<Item = WallMs> {
        std::iter::successors(self.next_after(time), |time| self.next_after(*time))
    }
}

fn occurrence_after(cron: &Cron, time: Timestamp, zone: TimeZone) -> Option<Timestamp> {
    let is_inclusive = false;
    let next = cron.find_next_occurrence(&time.to_zoned_datetime(zone), is_inclusive);
    next.ok().map(|next| next.timestamp())
}

/// The end of the first gap between `time` and `next` in which a fixed time is left out. The
/// library finds such a run only if the day on which the gap ends matches too, and some end at
/// midnight.
fn end_of_gap_with_run(
    cron: &Cron,
    zone: &TimeZone,
    time: Timestamp,
    next: Option<Timestamp>,
) -> Option<Timestamp> {
    let next = next.filter(|_| cron.determine_job_type() == JobType::FixedTime)?;
    let changes = zone.following(time).map(|change| change.timestamp());

    changes.take_while(|at| *at < next).find(|at| {
        let just_before = *at - SignedDuration::from_secs(1);
        let old_offset = zone.to_offset(just_before);
        let gap = zone.to_offset(*at).duration_since(old_offset);
        let unchanged = occurrence_after(cron, just_before, TimeZone::fixed(old_offset));
        unchanged.is_some_and(|run| run.duration_since(*at) < gap)
    })
}

/// Checks an expression and a zone, and gives them one spelling, so that setting a schedule again
/// is seen to change nothing. A nickname becomes its fields.
/// An empty zone is UTC.
///
/// # Errors
/// A sentence for the user.
pub fn cron_timing(expression: &str, zone: &str) -> Result<Timing, String> {
    let is_named = |(name, _): &&(&str, &str)| name.eq_ignore_ascii_case(expression.trim());
    let expression = NICKNAMES
        .iter()
        .find(is_named)
        .map_or(expression, |(_, fields)| fields);

    let cron = parse_expression(expression)?;
    let expression = Vec::from_iter(expression.split_whitespace()).join(" ");
    let in_utc = Timetable(Times::Cron(Box::new(cron), TimeZone::UTC));
    if in_utc.next_after(LAST_YEARS_BEGIN).is_none() {
        return Err(format!("{expression:?} names a day that does not exist"));
    }

    let zone = find_zone(if zone.is_empty() { "UTC" } else { zone })?;
    Ok(Timing::Cron {
        expression: expression.to_ascii_lowercase(),
        zone: zone.iana_name().unwrap_or("UTC").into(),
    })
}

/// A time as a clock in that zone shows it, as in `2027-03-28 03:00:00 CEST`. An unknown zone
/// stands for UTC.
pub fn format_in_zone(time: WallMs, zone: &str) -> String {
    format_as("%F %T %Z", time, zone).unwrap_or_else(|| format!("{time} ms after 1970"))
}

/// The weekday of a time in that zone, as in `Sun`.
pub fn weekday_in_zone(time: WallMs, zone: &str) -> String {
    format_as("%a", time, zone).unwrap_or_default()
}

fn format_as(format: &str, time: WallMs, zone: &str) -> Option<String> {
    let zone = jiff::tz::db().get(zone).unwrap_or(TimeZone::UTC);
    let time = Timestamp::from_millisecond(time.0.try_into().ok()?).ok()?;
    Some(time.to_zoned_datetime(zone).strftime(format).to_string())
}

fn find_zone(name: &str) -> Result<TimeZone, String> {
    let zones = jiff::tz::db();
    if let Some(zone) = zones.get(name).ok().filter(|zone| !zone.is_unknown()) {
        return Ok(zone);
    }

    let given = String::from_iter(name.chars().take(64));
    let is_near = |known: &String| {
        // Only places are offered. EST is one letter from PST, and Etc/GMT+2 lies west of
        // Greenwich.
        let place = known.rsplit_once('/').filter(|(area, _)| *area != "Etc");
        place.is_some_and(|(_, city)| {
            city.eq_ignore_ascii_case(&given) || strsim::osa_distance(known, &given) == 1
        })
    };
    let mut places = zones.available().map(|known| known.to_string());
    let is_abbreviation = |(short, _): &&(&str, &str)| short.eq_ignore_ascii_case(&given);
    let example = ABBREVIATIONS.iter().find(is_abbreviation);
    let example = example
        .map(|(_, place)| (*place).into())
        .or_else(|| places.find(is_near));

    Err(match example {
        Some(example) => {
            format!("there is no time zone {given:?}; write its name, as in {example}")
        }
        None => format!(
            "there is no time zone {given:?}; write a place as Area/City, as timedatectl list-timezones does"
        ),
    })
}

/// What to write in place of an expression that another scheduler takes, if it is one.
fn advice_for_dialect(fields: &[&str]) -> Option<String> {
    let (first, rest) = fields.split_first()?;
    let variable = first.split_once('=');
    let is_command = |sixth: &&str| {
        let is_weekday = sixth.starts_with(|c: char| c.is_ascii_digit() || "*?".contains(c));
        !is_weekday && !is_classic(sixth, WEEKDAYS)
    };
    let without_marks = |fields: &[&str]| fields.join(" ").replace('?', "*");

    Some(if let Some(("CRON_TZ" | "TZ", zone)) = variable {
        format!(
            "the zone is no part of the expression; write {:?}, and give the zone separately, as in --zone {} on the command line",
            rest.join(" "),
            zone.escape_debug()
        )
    } else if first.eq_ignore_ascii_case("@every") {
        let interval = rest.first().unwrap_or(&"15m").escape_debug();
        format!(
            "@every is no cron expression; use an interval instead, as in --every {interval} on the command line"
        )
    } else if first.starts_with('@') {
        let names = Vec::from_iter(NICKNAMES.map(|(name, _)| name)).join(", ");
        format!("write five fields, or one of {names} by itself")
    } else if fields.get(5).is_some_and(is_command) {
        format!(
            "leave the command out, and write {:?}; a worker of the topic runs the job",
            fields[..5].join(" ")
        )
    } else if matches!(fields.len(), 6 | 7) {
        format!(
            "a cron expression has five fields, and no seconds or year. If the first here is the second, write {:?}, and check the weekday: Sunday is 0 or 7. For runs within a minute, use an interval, as in --every 10s on the command line",
            without_marks(&fields[1..6])
        )
    } else if fields.len() == 5 && fields.contains(&"?") {
        format!(
            "write * for ?, as in {:?}, and check the weekday: Sunday is 0 or 7",
            without_marks(fields)
        )
    } else {
        return None;
    })
}

fn parse_expression(expression: &str) -> Result<Cron, String> {
    if expression.len() > EXPRESSION_MAX_BYTES {
        return Err(format!(
            "a cron expression has at most {EXPRESSION_MAX_BYTES} bytes"
        ));
    }

    let fields = Vec::from_iter(expression.split_whitespace());
    if let Some(advice) = advice_for_dialect(&fields) {
        return Err(advice);
    }
    let [_, _, days, _, weekdays] = fields[..] else {
        return Err(format!(
            "{expression:?} does not have the five fields of a cron expression: {}",
            FIELDS.join(", ")
        ));
    };
    for (at, field) in fields.iter().enumerate() {
        if !is_classic(field, ["", "", "", MONTHS, WEEKDAYS][at]) {
            return Err(format!(
                "{field:?} is no {}; a field has numbers, *, lists, ranges and steps, and months and weekdays also names such as jan and mon",
                FIELDS[at]
            ));
        }
        check_numbers(field, at)?;
    }

    // As in a crontab: a day must match both day fields, unless neither begins with a star.
    let parser = CronParser::builder()
        .dom_and_dow(days.starts_with('*') || weekdays.starts_with('*'))
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .build();
    parser
        .parse(expression)
        .map_err(|error| format!("{expression:?} is no cron expression: {error}"))
}

/// Names the field at fault, which the library's errors do not.
fn check_numbers(field: &str, at: usize) -> Result<(), String> {
    let name = FIELDS[at];
    let (low, high) = RANGES[at];

    // A step begins again with each hour or day, so `*/90` would silently mean every 60 minutes.
    let mut steps = field
        .split(',')
        .filter_map(|item| item.split_once('/')?.1.parse::<u32>().ok());
    if let Some(step) = steps.find(|step| *step > high - low + 1) {
        return Err(format!(
            "the step {step} is longer than the {name}'s range of {low} to {high}; use an interval instead, as in --every 90m on the command line"
        ));
    }

    let mut alone = ["*"; 5];
    alone[at] = field;
    match CronParser::new().parse(&alone.join(" ")) {
        Ok(_) => Ok(()),
        Err(_) => Err(format!(
            "{field:?} is no {name}; its numbers are {low} to {high}, a range goes upwards, and a step follows * or a range"
        )),
    }
}

/// Whether a field has nothing but numbers, stars and these names between its signs.
fn is_classic(field: &str, names: &str) -> bool {
    field.split([',', '-', '/']).all(|part| {
        let is_number = !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        let is_name = names
            .split_whitespace()
            .any(|name| name.eq_ignore_ascii_case(part));
        part == "*" || is_number || is_name
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> WallMs {
        WallMs(text.parse::<Timestamp>().unwrap().as_millisecond() as u64)
    }

    /// The times in Berlin after `from`, up to and including `to`.
    fn times(expression: &str, from: &str, to: &str) -> Vec<WallMs> {
        let timetable = Timetable::new(&cron_timing(expression, "Europe/Berlin").unwrap()).unwrap();
        let times = timetable.times_after(time(from));
        times.take_while(|at| *at <= time(to)).collect()
    }

    #[test]
    fn a_time_that_spring_skips_runs_when_the_gap_ends() {
        let runs = times("30 2 * * *", "2027-03-28T00:00+01", "2027-03-29T00:00+02");

        assert_eq!(runs, [time("2027-03-28T03:00+02")]);
        assert_eq!(
            format_in_zone(runs[0], "Europe/Berlin"),
            "2027-03-28 03:00:00 CEST"
        );
    }

    #[test]
    fn a_time_in_a_gap_that_ends_at_midnight_runs_once_at_its_end() {
        let gap_end = time("2027-03-28T01:00Z");

        for (expression, runs_at_end) in [
            ("30 23 27 3 *", true),
            ("0 23 * * sat", true),
            ("30 23 * * *", true),
            ("30 23 * * sun", false),
            ("*/10 23 * * sat", false),
        ] {
            let timetable =
                Timetable::new(&cron_timing(expression, "America/Nuuk").unwrap()).unwrap();
            let runs = timetable.times_after(time("2027-03-27T12:00Z"));
            let early = Vec::from_iter(runs.take_while(|at| *at < time("2027-03-28T12:00Z")));

            assert_eq!(
                early,
                Vec::from_iter(runs_at_end.then_some(gap_end)),
                "{expression}"
            );
        }
    }

    #[test]
    fn a_nickname_is_stored_as_its_five_fields() {
        assert_eq!(cron_timing(" @Weekly", ""), cron_timing("0 0 * * 0", ""));
        assert!(
            NICKNAMES
                .iter()
                .all(|(name, _)| cron_timing(name, "").is_ok())
        );
    }

    #[test]
    fn a_time_that_autumn_repeats_runs_once() {
        let runs = times("30 2 * * *", "2027-10-31T00:00+02", "2027-11-01T00:00+01");

        assert_eq!(runs, [time("2027-10-31T00:30Z")]);
    }

    #[test]
    fn an_interval_runs_through_the_repeated_hour() {
        let runs = times("*/15 * * * *", "2027-10-31T00:00+02", "2027-11-01T00:00+01");

        assert_eq!(runs.len(), 100);
    }

    #[test]
    fn the_next_time_does_not_depend_on_where_the_search_begins() {
        for expression in [
            "30 2 * * *",
            "0,30 1-3 * * *",
            "*/20 * * * *",
            "15 */2 * * *",
        ] {
            let timing = cron_timing(expression, "Europe/Berlin").unwrap();
            let timetable = Timetable::new(&timing).unwrap();

            for night in ["2027-03-27T22:00Z", "2027-10-30T22:00Z"].map(time) {
                let all = Vec::from_iter(timetable.times_after(night).take(40));
                for start in (night.0..night.0 + 6 * 3_600_000)
                    .step_by(299_999)
                    .map(WallMs)
                {
                    let wanted = all.iter().copied().find(|at| *at > start);
                    assert_eq!(
                        timetable.next_after(start),
                        wanted,
                        "{expression} after {start}"
                    );
                }
            }
        }
    }

    #[test]
    fn the_two_day_fields_combine_as_in_a_crontab() {
        let in_march = |expression| times(expression, "2027-03-01T00:00+01", "2027-03-31T23:00+02");

        assert_eq!(
            in_march("0 12 13 * fri").len(),
            5,
            "the 13th, and four Fridays"
        );
        assert_eq!(in_march("0 12 */2 * FRI").len(), 2, "the odd Fridays");
        assert_eq!(in_march("0 12 * * 7"), in_march("0 12 * * sun"));
    }

    #[test]
    fn a_day_that_never_comes_is_refused_and_a_rare_one_is_not() {
        assert!(
            cron_timing("0 0 31 4 *", "")
                .unwrap_err()
                .contains("does not exist")
        );
        assert!(cron_timing("0 0 29 2 */7", "").is_ok());
    }

    #[test]
    fn extensions_and_mistakes_are_refused_with_their_cause() {
        for (expression, cause) in [
            ("", "five fields"),
            (
                "0 30 2 ? * 2",
                r#"write "30 2 * * 2", and check the weekday"#,
            ),
            ("CRON_TZ=Asia/Tokyo 0 9 * * *", "--zone Asia/Tokyo"),
            ("0 5 * * * /bin/job -v", r#"write "0 5 * * *""#),
            ("@every 90s", "--every 90s"),
            ("@reboot", "five fields"),
            ("0 0 L * *", "day of the month"),
            ("0 0 ? * 1", r#"as in "0 0 * * 1""#),
            ("0 0 * * 5#2", "weekday"),
            ("0 0 * * +1", "weekday"),
            ("0 0 * * monday", "weekday"),
            ("1, 0 * * *", "minute"),
            ("60 0 * * *", "no minute; its numbers are 0 to 59"),
            ("*/0 * * * *", "no minute"),
            ("99999999999 * * * *", "no minute"),
            ("0 22-2 * * *", "no hour"),
            ("*/90 * * * *", "use an interval"),
            ("0 */36 * * *", "use an interval"),
        ] {
            let why = cron_timing(expression, "").unwrap_err();
            assert!(why.contains(cause), "{expression}: {why}");
        }
    }

    #[test]
    fn a_wrong_zone_is_refused_with_the_nearest_one() {
        for (zone, example) in [
            ("Asia/Tokio", "Asia/Tokyo"),
            ("paris", "Europe/Paris"),
            ("PST", "America/Los_Angeles"),
            ("GMT+2", "Area/City"),
        ] {
            assert!(
                cron_timing("0 0 * * *", zone)
                    .unwrap_err()
                    .contains(example)
            );
        }
        assert!(cron_timing("0 0 * * *", "Etc/Unknown").is_err());
    }

    #[test]
    fn spellings_of_one_timing_are_equal() {
        assert_eq!(
            cron_timing(" 0  0 * * MON\n", "europe/berlin"),
            cron_timing("0 0 * * mon", "Europe/Berlin")
        );
    }
}
