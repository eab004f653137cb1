//! `narad-bench check` while a cluster is closed and opened again, and over HTTPS while partitions
//! move; and `narad-bench freeze` on a closed cluster.

use super::{Secure, cert, command, done, refused};
use crate::load::Check;
use crate::support::wait_for;
use narad_core::access::Principal;

fn start_check(secure: &Secure, tls: &str, more: &[&str]) -> Check {
    cert(&secure.certs, "user bench");
    let check = Check::start(crate::bench().args(["check"]).args(more).envs([
        ("NARAD_SERVER", secure.servers.as_str()),
        ("NARAD_CERTS_DIR", &secure.certs),
        ("NARAD_TLS", tls),
        ("NARAD_USER", "bench"),
    ]));
    wait_for("it produces", || {
        (!secure
            .root(&format!("replay t --partition 0 --from 0 --tls {tls}"))
            .is_empty())
        .then_some(())
    });
    check
}

/// Restarts one node after the other, with a move between nodes of different settings.
fn roll(secure: &mut Secure, tls: &str, access: &str) {
    for at in 0..3 {
        let trust = (tls != "off").then(|| secure.tls(Principal::Nobody));
        let node = &mut secure.cluster.nodes[at];
        node.set("--certs-dir", &secure.certs);
        node.set("--tls", tls);
        node.set("--access", access);
        node.tls = trust.map(|tls| tls.current().client.clone());
        node.restart();
        if at == 0 {
            for to in ["n1", "n2"] {
                secure.move_to(to, |line| {
                    secure.narad(&format!("{line} --as-node n1 --tls optional"))
                });
            }
        }
    }
}

#[test]
fn a_cluster_is_closed_and_opened_again_under_load() {
    let mut secure = Secure::prepare("access-switching", 3);
    let server = crate::with_topic(&mut secure.cluster);
    crate::ok(&server, &["topic", "alter", "t", "--visibility-ms", "3s"]);
    let check = start_check(&secure, "optional", &[]);
    roll(&mut secure, "optional", "log");
    done(&mut command(&server, "topic list"));
    refused(
        &mut command(&server, "user add eve admin --token"),
        "no login",
    );
    crate::says(
        &secure.cluster.nodes[0].http("GET", "/metrics").unwrap().1,
        &[
            "narad_clear_text_connections_total{port=\"rpc\"}",
            "narad_denied_calls_total{reason=\"no_login\"}",
        ],
    );
    secure.root("user add bench produce:t consume:t --no-password");
    roll(&mut secure, "required", "required");
    refused(&mut command(&server, "topic list"), "requires TLS");
    roll(&mut secure, "optional", "off");
    roll(&mut secure, "off", "off");
    done(&mut command(&server, "topic list"));
    let report = check.end();
    assert_eq!(report["failed_calls"], 0, "{report}");
}

#[test]
fn nothing_is_lost_over_https_while_a_partition_moves() {
    let secure = Secure::start("access-https", 3);
    secure.root("user add bench produce:t consume:t --no-password");
    let check = start_check(&secure, "required", &["--http"]);
    for to in ["n2", "n3", "n1", "n2"] {
        secure.move_to(to, |line| secure.narad(&format!("{line} --as-node n1")));
    }
    check.end();
}

#[test]
fn the_benchmark_of_the_freeze_logs_in() {
    let secure = Secure::start("access-freeze", 2);
    let token = secure.root("user add root admin --token");

    let line = "freeze --size 4KiB --sizes 4KiB --ratios 0 --steered --leases 0 --waiting 0";
    let mut bench = crate::bench();
    bench.args(line.split(' ')).args(["--moves", "1"]);
    bench.args(["--server", &secure.servers, "--certs-dir", &secure.certs]);

    assert!(done(bench.env("NARAD_TOKEN", token)).ends_with("lost: 0"));
}
