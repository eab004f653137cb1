//! The longer cases beside the last release. Each function takes that release's commit.

use super::{back_up_through_n2, mixed_pair, move_jobs_and_failures, program};
use crate::old_data::{details, jobs};
use crate::recovery::salvage;
use crate::support::{quick, wait_for};
use crate::{fails, run, says, words};

/// From n1 to n2, of which `old` is of that release.
pub(super) fn move_jobs_and_details(commit: &str, old: &str) {
    let cluster = move_jobs_and_failures(commit, old);
    let source = &cluster.nodes[0];

    details::leave(source);
    jobs::gather(source, &[details::TOPIC], "n2");
    cluster.nodes.iter().for_each(details::assert_found);
}

pub(super) fn take_over_ids_and_keys(commit: &str) {
    let cluster = mixed_pair("mixed-takeover", commit, "n1");
    let target = &cluster.nodes[1];
    let server = target.addr();
    let with_old_id = "produce steps --count 1 --size 20 --key k --dedup-id old";

    run(&server, "topic create steps --partitions 1 --ordered");
    jobs::gather(target, &["steps"], "n1");
    run(&server, with_old_id);
    run(
        &server,
        "produce steps --count 500 --size 10000 --key k --auto-dedup",
    );

    jobs::gather(target, &["steps"], "n2");
    let reread_bytes = wait_for("a ready owner", || {
        let moves = target.get("/v1/cluster/moves")?;
        let mut finished = moves["finished"].as_array()?.iter();
        let ready = finished.find(|view| view["target"] == "n2" && view["ready_us"] != 0)?;
        ready["reread_bytes"].as_u64()
    });
    run(&server, with_old_id);

    assert_eq!(reread_bytes, 0);
    let topic = target.get("/v1/topics/steps").unwrap();
    assert_eq!(topic["partitions"][0]["hwm"], 501);
}

pub(super) fn salvage_lost_and_deleted_topics(commit: &str) {
    let program = program(commit);
    salvage::salvage_a_lost_topic(Some(&program));
    salvage::salvage_a_deleted_and_a_damaged_topic(Some(&program));
}

pub(super) fn back_up_and_restore(commit: &str) {
    let cluster = mixed_pair("mixed-backup", commit, "n1");

    for (name, program) in [
        ("new", crate::support::program()),
        ("old", &program(commit)),
    ] {
        let printed = back_up_through_n2(&cluster, program, name);
        assert!(!printed.contains("may lack jobs"), "{printed}");

        for node in &cluster.nodes {
            let backup = cluster.dir.join(name).join(&node.id);
            let restored = backup.with_extension("restored");
            let [backup, restored] = [&backup, &restored].map(|dir| dir.to_str().unwrap());
            crate::ok("", &["restore", backup, "--data-dir", restored]);
            crate::ok("", &["verify", restored]);
        }
    }
}

pub(super) fn ask_whether_nodes_can_stop(commit: &str) {
    let mut cluster = quick::founders(&format!("can-stop-{commit}"), 3, &[]);
    for node in &mut cluster.nodes {
        node.program = program(commit);
    }
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    run(&server, "cluster can-stop n2 --wait");

    cluster.node("n3").kill();
    says(&fails(&server, &words("cluster can-stop n2")), &["n3"]);

    crate::wait_dead(&mut cluster, 0, "n3");
    run(&server, "cluster can-stop n3");
    let members = crate::json(&server, &["cluster", "members"]);
    assert_eq!(members["members"][2]["health"], "dead");
}
