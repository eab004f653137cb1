//! A data directory and a backup of release 0.20.0 with schedules.

use super::ingress_wal::unpack;
use crate::support::{quick, wait_for};
use crate::{json, run, words};
use serde_json::{Value, json};

/// The topic `t` has the paused schedule `nightly`, and `often`, which runs every second. More than
/// 20 runs are stored, and a Raft snapshot has some of them.
const ARCHIVE: &str = "schedules-0.20.0";

fn listed(server: &str) -> Value {
    json(server, &words("schedule list t"))["schedules"].take()
}

#[test]
fn both_open_with_their_schedules_and_go_on_without_a_repeat() {
    for from_backup in [false, true] {
        let mut cluster = quick::founders("saved-schedules", 1, &[]);
        unpack(&mut cluster, ARCHIVE, from_backup);
        cluster.start_ready();
        let server = cluster.nodes[0].addr();
        run(&server, "cluster confirm-clock n1");

        // The node's clock is an hour later than the archive.
        let schedules = wait_for("it has caught up", || {
            Some(listed(&server)).filter(|all| {
                all[1]["skipped"].as_u64() > Some(3_000) && all[1]["pending_run_ms"].is_null()
            })
        });
        assert_eq!(
            schedules[0]["job"],
            json!({ "payload": "sales", "key": "k" })
        );
        assert_eq!(
            (&schedules[0]["paused"], &schedules[0]["max_late_ms"]),
            (&json!(true), &json!(600_000))
        );

        let jobs = run(&server, "replay t --json");
        let time_of = |line| {
            serde_json::from_str::<Value>(line).unwrap()["headers"]["narad-run-at-ms"].to_string()
        };
        let times = Vec::from_iter(jobs.lines().map(time_of));
        assert!(
            times.len() > 21 && times.is_sorted_by(|earlier, later| earlier < later),
            "{times:?}"
        );
    }
}
