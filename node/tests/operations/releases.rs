//! The last release, built from history, beside this one. `scripts/releases.sh` runs these tests.
//!
//! In a steady cluster, an old node has the long timeouts, but the real lateness, and as the leader
//! it rebalances. So a test that needs partitions to stay runs `cluster pause`.

mod going_back;
mod last;
mod recent;

use crate::cluster::leaders::hand_lead_to;
use crate::old_data::jobs::{self, Jobs};
use crate::old_data::{compacted, failures};
use crate::support::{Cluster, founders};
use crate::{load, move_to, numbered, ok, produce, text, wait_consumed, wait_metric, with_topic};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// `scripts/lib/lib.sh` names it too.
pub(crate) const LAST: &str = "b389d6ef";

/// Runs a command that must succeed; what it printed.
pub(crate) fn printed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// The path of a release's program.
pub(crate) fn program(commit: &str) -> String {
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../scripts/build-old-release.sh"
    );
    printed(Command::new(script).arg(commit)).trim().to_owned()
}

/// Tells the directories of one case apart, which runs both with and without an old node.
pub(crate) fn case_name(case: &str, old_program: Option<&str>) -> String {
    let commit = old_program.and_then(|program| Path::new(program).parent()?.file_name());
    match commit {
        Some(commit) => format!("{case}-{}", commit.display()),
        None => case.to_owned(),
    }
}

/// So a removal cannot be hidden by taking it off the list.
fn assert_surface_listed(commit: &str) {
    let program = program(commit);
    let source = Path::new(&program).with_file_name("source");
    let surface = crate::surface::of(&format!("surface-{commit}"), &program, &source);
    crate::surface::assert_listed(&surface.without_wording());
}

/// Two running nodes, of which `old` is of an earlier release.
fn mixed_pair(name: &str, commit: &str, old: &str) -> Cluster {
    let mut cluster = founders(&format!("{name}-{commit}-{old}"), 2, &[]);
    cluster.node(old).program = program(commit);
    cluster.start_ready();
    ok(&cluster.nodes[0].addr(), &["cluster", "pause"]);
    cluster
}

/// Has a release's command back up a cluster into the directory `name`; all that it printed.
fn back_up_through_n2(cluster: &Cluster, program: &str, name: &str) -> String {
    let mut command = Command::new(program);
    command.arg("backup").arg(cluster.dir.join(name));
    command.env("NARAD_SERVER", cluster.nodes[1].addr());

    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    text(&output)
}

/// The clients stay at the source, so that after the move each call passes from one release to the
/// other.
fn move_jobs(commit: &str, old: &str) -> Cluster {
    let cluster = mixed_pair("mixed-jobs", commit, old);
    let source = &cluster.nodes[0];
    jobs::create_topics(source);
    jobs::gather(source, &jobs::TOPICS, "n1");
    let left = Jobs::leave(source);
    jobs::gather(source, &jobs::TOPICS, "n2");
    left.go_on(source);
    cluster
}

fn move_jobs_and_failures(commit: &str, old: &str) -> Cluster {
    let cluster = move_jobs(commit, old);
    let source = &cluster.nodes[0];

    failures::create_topics(source);
    jobs::gather(source, &failures::TOPICS, "n1");
    failures::leave(source);
    jobs::gather(source, &failures::TOPICS, "n2");
    failures::go_on(source);
    cluster
}

fn move_compacted(commit: &str, old: &str) {
    let cluster = mixed_pair("mixed-compacted", commit, old);
    let source = &cluster.nodes[0];
    compacted::create_topics(source);
    jobs::gather(source, &[compacted::TOPIC], "n1");
    let left = compacted::OldJobs::leave(source);
    jobs::gather(source, &[compacted::TOPIC], "n2");
    left.go_on(source);
}

/// Partitions move both ways meanwhile, and old and new commands consume.
fn upgrade_under_load(commit: &str) {
    let old = program(commit);
    let mut cluster = founders(&format!("upgrade-{commit}"), 3, &[]);
    for node in &mut cluster.nodes {
        node.program.clone_from(&old);
    }

    with_topic(&mut cluster);
    let servers = cluster.addrs();
    let servers = servers.join(",");
    let mut produced = numbered("before", 5_000);
    produce(&servers, "t", &produced);

    let mut consumed = BTreeSet::new();
    produced.extend(load::during(&servers, || {
        for (id, moves) in [
            ("n1", ["n2", "n1"]),
            ("n2", ["n3", "n2"]),
            ("n3", ["n3", "n1"]),
        ] {
            cluster.node(id).program = crate::support::program().to_owned();
            cluster.node(id).restart();
            // Led by an old node first, then by new ones.
            hand_lead_to(&mut cluster, if id == "n1" { "n2" } else { "n1" });
            ok(&servers, &["topic", "create", id, "--partitions", "3"]);

            for (to, client) in moves
                .into_iter()
                .zip([old.as_str(), crate::support::program()])
            {
                move_to(&servers, to);
                let consume = ["consume", "t", "--follow", "--count=500", "--server"];
                let got = printed(Command::new(client).args(consume).arg(&servers));
                consumed.extend(got.lines().map(String::from));
            }
            cluster.wait_ready();
        }
    }));

    produced.retain(|line| !consumed.contains(line));
    wait_consumed(&servers, "t", &produced);
    for node in &cluster.nodes {
        wait_metric(node, "narad_clock_doubted 0");
    }
}
