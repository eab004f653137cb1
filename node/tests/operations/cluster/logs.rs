//! The node's log, as filters and searches for it are written.

use crate::support::{founders, wait_for};
use crate::{produce, run};

#[test]
fn a_filter_selects_modules_by_the_paths_that_lines_show() {
    let mut cluster = founders("logs-filter", 1, &[]);
    let filter = "warn,narad::shard=debug,narad::control::machine=info";
    cluster.nodes[0]
        .next_env
        .push(("NARAD_LOG".into(), filter.into()));
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    run(&server, "topic create orders --partitions 1");
    produce(&server, "orders", &["one".into()]);
    let log = wait_for("the log is made", || {
        Some(cluster.nodes[0].log()).filter(|log| log.contains("log made"))
    });
    let made = log.lines().find(|line| line.contains("log made")).unwrap();
    assert!(
        made.contains(" narad::shard::open: ") && made.ends_with(" topic=orders"),
        "{made}"
    );
    assert!(log.contains("INFO narad::control::machine: "), "{log}");
    assert!(
        !log.contains("INFO narad::serve") && !log.contains("narad_shard"),
        "{log}"
    );
}
