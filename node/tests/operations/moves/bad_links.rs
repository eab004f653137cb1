//! Moves beside a target that cannot reach the source.

use crate::support::{Cluster, founders, rebalancing, wait_for};
use crate::{described, narad, produce_everywhere, run, says, text, wait_consumed, words};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::process::Stdio;
use tempfile::TempDir;

/// Makes the node that asks this socket lose the answers of n4, whenever it opens a copy there.
fn cut_off_from_n4(socket: UnixListener) {
    for mut step in socket.incoming().flatten() {
        let mut line = String::new();
        let _ = BufReader::new(&step).read_line(&mut line);
        if line.starts_with("open_source") && line.contains(" n4 ") {
            let _ = step.write_all(b"x");
        }
    }
}

/// Starts four nodes with six partitions each, of which n3 cannot copy from n4.
fn with_bad_link(mut cluster: Cluster) -> (Cluster, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("steps");
    let socket = UnixListener::bind(&path).unwrap();
    std::thread::spawn(|| cut_off_from_n4(socket));

    for node in &mut cluster.nodes {
        // A move is stuck after `dead_after_ms`, and the lease must be shorter than that.
        node.set_all(&["--dead-after-ms=10000", "--move-lease-ms=8000"]);
    }
    cluster.nodes[2]
        .env
        .push(("NARAD_STEP_SOCKET".into(), path.display().to_string()));
    cluster.start_ready();
    cluster.leader();
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 24");
    (cluster, dir)
}

#[test]
fn a_target_takes_moves_from_other_nodes_beside_a_stuck_one() {
    let cluster = founders("bad-link-beside", 4, &["--max-moves-in=1"]);
    let (cluster, _dir) = with_bad_link(cluster);
    let server = cluster.nodes[0].addr();
    // Otherwise the leader could give the stuck move another target.
    run(&server, "cluster pause");
    let partitions = described(&server, "t")["partitions"].clone();
    let [stuck, healthy] = ["n4", "n1"].map(|owner| {
        (0..24)
            .find(|index| partitions[*index]["owner"] == owner)
            .unwrap()
    });

    run(&server, &format!("cluster move t/{stuck} --to n3"));
    wait_for("the first move has the slot", || {
        cluster.nodes[2]
            .log()
            .contains("move held up")
            .then_some(())
    });

    run(&server, &format!("cluster move t/{healthy} --to n3"));
    wait_for("the second move ends", || {
        (described(&server, "t")["partitions"][healthy]["owner"] == "n3").then_some(())
    });
}

#[test]
fn a_drain_goes_around_an_unreachable_target_and_every_view_names_it_meanwhile() {
    let cluster = founders("bad-link", 4, &["--max-moves-out=1"]);
    let (cluster, _dir) = with_bad_link(rebalancing(cluster));
    let server = cluster.nodes[0].addr();
    let lines = produce_everywhere(&server, "t", 8, 10);

    let mut waiting = narad(&server, &words("cluster decommission n4 --wait"));
    let waiting = waiting
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let obstacle = ["from n4 to n3 is stuck", "a test made this step fail"];
    for view in ["members", "plan"] {
        wait_for(view, || {
            let shown = cluster.nodes[0]
                .get(&format!("/v1/cluster/{view}"))?
                .to_string();
            obstacle
                .iter()
                .all(|words| shown.contains(words))
                .then_some(())
        });
    }
    let metric = r#"narad_stuck_drains{node="n4",reason="stuck_move"}"#;
    wait_for(metric, || {
        cluster.nodes.iter().find_map(|node| node.metric(metric))
    });

    let output = waiting.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    says(&text(&output), &obstacle);

    wait_for("n3 has its share from the others", || {
        (cluster.nodes[0].member("n3")?["owned"] == 8).then_some(())
    });
    wait_consumed(&server, "t", &lines);
}
