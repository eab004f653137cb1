//! Which times a schedule runs at: after downtime, restarts, deploys and steps of the clock.

use super::{HOUR_MS, MINUTE_MS, MONDAY_MS, SECOND_MS, Site};
use crate::support::founders;
use crate::{fails, says, wait_metric, words};

const DAY_MS: u64 = 24 * HOUR_MS;
const HALF_PAST_TWELVE_MS: u64 = MONDAY_MS + 12 * HOUR_MS + 30 * MINUTE_MS;

impl Site {
    /// All nodes are down until this time.
    fn be_down_until(&mut self, time_ms: u64) {
        for node in &mut self.cluster.nodes {
            node.kill();
        }
        self.write_clock(time_ms);
        self.cluster.start_ready();
        self.confirm_clocks(time_ms);
    }
}

#[test]
fn a_run_that_is_later_than_max_late_is_skipped_and_counted() {
    let mut site = Site::alone("schedule-late");
    site.set("30 12 * * *", "--max-late 10m");

    site.be_down_until(HALF_PAST_TWELVE_MS + HOUR_MS);
    site.wait(|schedule| schedule["skipped"] == 1);
    wait_metric(
        &site.cluster.nodes[0],
        "narad_schedule_skipped_runs_total 1",
    );

    assert_eq!(site.times(), [0; 0]);
}

#[test]
fn six_hundred_missed_minutes_give_one_job_and_the_schedule_goes_on() {
    let mut site = Site::alone("schedule-misses");
    site.set("* 1-23 * * *", "");

    site.be_down_until(MONDAY_MS + 11 * HOUR_MS);
    let caught_up = site.wait(|schedule| schedule["runs"] != 0);
    site.set_clock(MONDAY_MS + 12 * HOUR_MS);
    site.wait(|schedule| schedule["last_run_ms"].as_u64() >= Some(MONDAY_MS + 12 * HOUR_MS));

    // On a slow machine, further minutes may pass before the node runs.
    let first_ms = site.times()[0];
    assert!(first_ms >= MONDAY_MS + 11 * HOUR_MS);
    assert_eq!(
        caught_up["skipped"],
        (first_ms - MONDAY_MS - HOUR_MS) / MINUTE_MS
    );
}

#[test]
fn a_weekly_job_runs_although_its_node_restarts_daily() {
    let mut site = Site::alone("schedule-weekly");
    site.set("0 12 * * thu", "");

    for day in 1..=4 {
        site.be_down_until(MONDAY_MS + day * DAY_MS);
        site.set("0 12 * * thu", "");
    }
    site.wait(|schedule| schedule["runs"] == 1);

    assert_eq!(site.times(), [MONDAY_MS + 3 * DAY_MS + 12 * HOUR_MS]);
}

#[test]
fn processes_that_set_a_schedule_around_its_time_leave_one_run() {
    let mut site = Site::alone("schedule-deploy");
    site.set("0 3 * * *", "");
    site.set_clock(MONDAY_MS + 3 * HOUR_MS - SECOND_MS);

    std::thread::scope(|scope| {
        for _ in 0..4 {
            let servers = &site.servers;
            let set = ["schedule", "set", "t", "s", "--cron", "0 3 * * *"];
            scope.spawn(move || while crate::json(servers, &set)["runs"] == 0 {});
        }
    });
    site.wait_for_witness();

    assert_eq!(site.times(), [MONDAY_MS + 3 * HOUR_MS]);
}

#[test]
fn the_next_run_has_the_new_value() {
    let mut site = Site::alone("schedule-value");
    site.set("0 1,2 * * *", "--value a");
    site.set_clock(MONDAY_MS + HOUR_MS);
    site.wait(|schedule| schedule["runs"] == 1);

    site.set("0 1,2 * * *", "--value b");
    site.set_clock(MONDAY_MS + 2 * HOUR_MS);
    site.wait(|schedule| schedule["runs"] == 2);

    let values = Vec::from_iter(site.jobs().into_iter().map(|(_, value)| value));
    assert_eq!(values, ["a", "b"]);
}

#[test]
fn with_a_dedup_id_runs_do_not_pile_up_behind_a_long_job() {
    let mut site = Site::alone("schedule-dedup");
    site.run("topic alter t --dedup-until-done");
    site.set("0 1-9 * * *", "--dedup-id sync");

    // The first job takes two and a half intervals.
    for hour in 1..=4 {
        site.set_clock(MONDAY_MS + hour * HOUR_MS);
        site.wait(|schedule| schedule["runs"] == hour);
        if hour == 3 {
            site.run("consume t --follow --count 1");
        }
    }

    assert_eq!(site.times(), [MONDAY_MS + HOUR_MS, MONDAY_MS + 4 * HOUR_MS]);
}

#[test]
fn a_paused_schedule_stays_paused_when_it_is_set_and_catches_nothing_up() {
    let mut site = Site::alone("schedule-pause");
    site.set("0 1,2 * * *", "");
    site.run("schedule pause t s");
    says(&site.set("0 1,2 * * *", "--value new"), &["paused"]);

    site.set_clock(MONDAY_MS + HOUR_MS);
    site.wait_for_witness();
    site.run("schedule resume t s");
    site.set_clock(MONDAY_MS + 2 * HOUR_MS);
    site.wait(|schedule| schedule["runs"] == 1 && schedule["skipped"] == 0);

    assert_eq!(site.times(), [MONDAY_MS + 2 * HOUR_MS]);
}

#[test]
fn a_clock_that_goes_back_ten_minutes_repeats_nothing() {
    let mut site = Site::alone("schedule-back");
    site.set("0 5 * * *", "");
    site.set_clock(MONDAY_MS + 5 * HOUR_MS);
    site.wait(|schedule| schedule["runs"] == 1);

    site.set_clock(MONDAY_MS + 5 * HOUR_MS - 10 * MINUTE_MS);
    site.wait_for_witness();
    site.set_clock(MONDAY_MS + 5 * HOUR_MS);
    site.wait_for_witness();

    assert_eq!(site.times(), [MONDAY_MS + 5 * HOUR_MS]);
}

#[test]
fn a_clock_that_is_corrected_by_over_three_hours_restarts_the_schedule() {
    let mut site = Site::at(founders("schedule-corrected", 1, &[]), MONDAY_MS + DAY_MS);
    site.set("0 5 * * *", "");

    site.set_clock(MONDAY_MS);
    site.wait(|schedule| schedule["next_runs_ms"][0] == MONDAY_MS + 5 * HOUR_MS);
    site.set_clock(MONDAY_MS + 5 * HOUR_MS);
    site.wait(|schedule| schedule["runs"] == 1);

    assert_eq!(site.times(), [MONDAY_MS + 5 * HOUR_MS]);
}

#[test]
fn nothing_runs_or_is_set_by_a_clock_that_has_jumped() {
    let mut site = Site::alone("schedule-doubted");
    site.set("0 5 * * *", "");

    site.write_clock(MONDAY_MS + 400 * DAY_MS);
    wait_metric(&site.cluster.nodes[0], "narad_clock_doubted 1");
    says(
        &fails(
            &site.servers,
            &words("schedule set t other --every 1s --timeout 1s"),
        ),
        &["doubts its clock"],
    );
    site.set_clock(MONDAY_MS + HOUR_MS);
    site.wait_for_witness();

    assert_eq!(site.times(), [0; 0]);
}
