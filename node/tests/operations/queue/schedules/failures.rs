//! Schedules through elections, moves, dead owners and refusals.

use super::{HOUR_MS, MONDAY_MS, SECOND_MS, Site};
use crate::support::{Node, founders, quick, wait_for};
use crate::{described, json, says, words};
use nix::sys::signal::Signal;
use serde_json::Value;

impl Site {
    fn leader(&self) -> usize {
        wait_for("a node leads", || {
            let leader = json(&self.servers, &words("cluster members"))["leader"].clone();
            self.cluster
                .nodes
                .iter()
                .position(|node| leader == *node.id)
        })
    }

    /// Leaves a node out of the commands' servers.
    fn avoid(&mut self, absent: Option<usize>) {
        let nodes = self.cluster.nodes.iter().enumerate();
        let present = nodes.filter(|(at, _)| Some(*at) != absent);
        self.servers = Vec::from_iter(present.map(|(_, node)| Node::addr(node))).join(",");
    }

    fn wait_for_more_runs(&self) {
        let before = self.schedules()[0]["runs"].as_u64().unwrap();
        self.wait(|schedule| schedule["runs"].as_u64() > Some(before + 1));
    }

    /// Pauses a schedule of one second, and checks its jobs against its counts.
    fn assert_each_time_is_stored_once_or_counted(&self) {
        let counts = json(&self.servers, &words("schedule pause t s"));
        let runs = counts["runs"].as_u64().unwrap();
        let skipped = counts["skipped"].as_u64().unwrap();

        let times = self.times();
        let span = (times[times.len() - 1] - times[0]) / SECOND_MS + 1;
        assert!(
            times.is_sorted_by(|earlier, later| earlier < later),
            "{times:?}"
        );
        assert!(times.len() as u64 >= runs, "{times:?} {counts}");
        assert!(span <= runs + skipped, "{times:?} {counts}");
    }
}

#[test]
fn a_leader_that_stalls_and_returns_stores_no_time_twice() {
    let mut site = Site::at(quick::founders("schedule-stall", 3, &[]), MONDAY_MS);
    site.run("schedule set t s --every 1s");

    for _ in 0..2 {
        site.wait_for_more_runs();
        let leader = site.leader();
        site.cluster.nodes[leader].pause();
        site.avoid(Some(leader));
        site.wait_for_more_runs();

        site.cluster.nodes[leader].signal(Signal::SIGCONT);
        site.avoid(None);
    }
    site.cluster.wait_ready();
    site.wait_for_more_runs();

    site.assert_each_time_is_stored_once_or_counted();
}

#[test]
fn runs_follow_their_partition_through_moves_and_a_crash_of_all_nodes() {
    let mut site = Site::at(founders("schedule-moves", 3, &[]), MONDAY_MS);
    site.run("topic delete t");
    site.run("topic create t --partitions 1 --ordered");
    site.run("schedule set t s --every 1s --key k");

    for id in ["n1", "n2", "n3"] {
        site.wait_for_more_runs();
        crate::move_to(&site.servers, id);
    }
    site.cluster.nodes.iter_mut().for_each(Node::kill);
    site.cluster.start_ready();
    site.wait_for_more_runs();

    site.assert_each_time_is_stored_once_or_counted();
}

/// A follower is killed, and is not marked dead while the test runs. Returns its place.
fn with_killed_follower(name: &str) -> (Site, usize) {
    let mut site = Site::at(founders(name, 3, &[]), MONDAY_MS);
    site.run("cluster finalize-upgrade");

    let follower = (site.leader() + 1) % 3;
    site.cluster.nodes[follower].kill();
    site.avoid(Some(follower));
    (site, follower)
}

#[test]
fn no_run_waits_for_an_owner_that_has_died_unnoticed() {
    let (mut site, _) = with_killed_follower("schedule-dead-owner");
    for number in 0..30 {
        let name = format!("s{number}");
        crate::ok(
            &site.servers,
            &["schedule", "set", "t", &name, "--cron", "0 1 * * *"],
        );
    }

    site.set_clock(MONDAY_MS + HOUR_MS);

    wait_for("all have run", || {
        site.schedules()
            .iter()
            .all(|schedule| schedule["runs"] == 1)
            .then_some(())
    });
}

#[test]
fn a_run_whose_key_binds_it_waits_for_its_owner_and_says_so() {
    let (mut site, follower) = with_killed_follower("schedule-bound");
    let id = site.cluster.nodes[follower].id.clone();
    let topic = described(&site.servers, "t");
    let mut keys = (0..).map(|number: u32| number.to_string());
    let is_at_follower = |key: &String| {
        let partition = narad_core::routing::partition_for_key(key.as_bytes(), 3);
        topic["partitions"][partition.0 as usize]["owner"] == *id
    };
    site.set(
        "0 1 * * *",
        &format!("--key {}", keys.find(is_at_follower).unwrap()),
    );

    site.set_clock(MONDAY_MS + HOUR_MS + 600 * SECOND_MS);
    site.wait(|schedule| {
        schedule["problem"]
            .as_str()
            .is_some_and(|why| why.contains(&id))
    });
    says(
        &site.run("schedule list t"),
        &["overdue run", "failed to store a run"],
    );
    wait_for("the leader reports it", || {
        let overdue_s = site.cluster.nodes[site.leader()].metric("narad_schedule_overdue_seconds");
        (overdue_s? >= 600).then_some(())
    });

    site.cluster.nodes[follower].start_ready();
    site.wait(|schedule| schedule["runs"] == 1 && schedule["problem"] == Value::Null);
    assert_eq!(site.times(), [MONDAY_MS + HOUR_MS]);
}

#[test]
fn a_run_is_refused_at_the_quota_and_stored_once_that_is_lifted() {
    let mut site = Site::alone("schedule-quota");
    site.set("0 1 * * *", "");
    site.run("topic alter t --quota-bytes 1MiB");
    site.run("produce t --count 3 --size 512KiB");
    wait_for("the topic is at its quota", || {
        let output = crate::narad(&site.servers, &words("produce t --count 1 --size 20")).output();
        (!output.unwrap().status.success()).then_some(())
    });

    site.set_clock(MONDAY_MS + HOUR_MS);
    site.wait(|schedule| {
        schedule["problem"]
            .as_str()
            .is_some_and(|why| why.contains("quota"))
    });
    site.run("topic alter t --quota-bytes 1GiB");

    site.wait(|schedule| schedule["runs"] == 1 && schedule["skipped"] == 0);
}

#[test]
fn runs_with_a_dedup_id_are_refused_once_the_topic_has_only_a_window() {
    let site = Site::alone("schedule-window");
    site.run("topic alter t --dedup-until-done");
    site.run("schedule set t s --every 1s --dedup-id a");

    site.run("topic alter t --dedup-until-done=false");

    site.wait(|schedule| {
        let problem = schedule["problem"].as_str().unwrap_or_default();
        problem.contains("dedup_until_done") && schedule["skipped"] != 0
    });
}

#[test]
fn a_change_of_the_topic_that_breaks_a_schedule_shows_before_its_next_run() {
    let site = Site::alone("schedule-foreseen");
    site.run("topic alter t --dedup-until-done");
    site.set("0 1 * * *", "--dedup-id a");

    site.run("topic alter t --dedup-until-done=false");

    let listed = site.run("schedule list t");
    says(&listed, &["next run will be refused", "dedup_until_done"]);
}

#[test]
fn a_node_without_a_leader_says_why_nothing_runs() {
    let mut site = Site::at(quick::founders("schedule-leaderless", 2, &[]), MONDAY_MS);
    site.run("schedule set t s --every 1s");

    site.cluster.nodes[1].kill();
    site.avoid(Some(1));

    site.wait(|schedule| {
        let problem = schedule["problem"].as_str().unwrap_or_default();
        problem.contains("no leader")
    });
}

#[test]
fn the_problem_of_a_skipped_run_is_shown_only_while_its_cause_lasts() {
    let mut site = Site::alone("schedule-mended");
    site.set("0 1 * * *", "--max-late 30m --value 0123456789");
    site.run("topic alter t --max-record-bytes 5B");
    site.set_clock(MONDAY_MS + HOUR_MS);
    site.wait(|schedule| schedule["pending_run_ms"].is_u64() && schedule["problem"].is_string());
    site.set_clock(MONDAY_MS + 2 * HOUR_MS);
    let skipped = site.wait(|schedule| schedule["skipped"] == 1);

    site.run("topic alter t --max-record-bytes 1KiB");

    assert!(skipped["problem"].is_string());
    assert_eq!(site.schedules()[0]["problem"], Value::Null);
}

#[test]
fn no_run_goes_to_a_failed_partition_while_its_owner_has_a_sound_one() {
    let mut site = Site::alone("schedule-failed-partition");
    site.run("produce t --partition 0 --count 1 --size 20");
    for number in 0..30 {
        site.run(&format!("schedule set t s{number} --cron @daily"));
    }

    // A segment that is a directory cannot be opened.
    let node = &mut site.cluster.nodes[0];
    assert!(node.stop().success());
    let (_, files) = crate::cluster::disk_kinds::segments(node);
    std::fs::remove_file(&files[0]).unwrap();
    std::fs::create_dir(&files[0]).unwrap();
    node.start();
    wait_for("the leader knows of the failure", || {
        let members = crate::narad(&site.servers, &words("cluster members")).output();
        crate::text(&members.unwrap()).find("n1 cannot serve 1")
    });

    site.set_clock(MONDAY_MS + 24 * HOUR_MS);

    wait_for("all have run", || {
        let has_run = |schedule: &Value| schedule["runs"] == 1;
        site.schedules().iter().all(has_run).then_some(())
    });
}
