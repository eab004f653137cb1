//! Runs the commands of `docs/guides/replica.md`, loses a disk under load, and prints what that
//! cost.

use crate::client::{text, with_client};
use crate::support::{started, wait_for};
use crate::{json, ok, wait_dead};
use narad_wire::client::Produced;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

#[test]
fn a_child_keeps_the_records_of_a_lost_disk() {
    let mut cluster = started("replica", 3, &[]);
    let server = cluster.nodes[0].addr();
    let mut blocks = include_str!("../../../docs/guides/replica.md")
        .split("```sh\n")
        .skip(1);
    let mut next_block = || -> String {
        let commands = blocks
            .next()
            .unwrap()
            .lines()
            .map_while(|line| line.strip_prefix("narad "));
        commands
            .map(|command| ok(&server, &command.split(' ').collect::<Vec<_>>()))
            .collect()
    };
    next_block();
    let copied = crate::produce_everywhere(&server, "orders", 6, 50);
    let wait_copied = || {
        wait_for("the copy has caught up", || {
            let child = json(&server, &["topic", "children", "orders"])["children"][0].take();
            (child["lag_complete"] == true && child["lag_records"] == 0).then_some(())
        })
    };
    wait_for("they are committed", || {
        (ok(&server, &["peek", "orders"]).lines().count() == copied.len()).then_some(())
    });
    wait_copied();

    let node = cluster.node("n3");
    let pid = nix::unistd::Pid::from_raw(node.pid());
    let acked = with_client(vec![node.addr()], async move |client| {
        let mut acked = Vec::new();
        for n in 0..1_000 {
            let outcome = client
                .produce_once("orders", &[text(&n.to_string())], None)
                .await
                .unwrap();
            if let Ok(Produced::Committed { .. }) = outcome[0] {
                acked.push((n.to_string(), Instant::now()));
            }
        }
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
        acked
            .into_iter()
            .map(|(line, at)| (line, at.elapsed()))
            .collect::<Vec<_>>()
    });
    node.wait_end();
    std::fs::remove_dir_all(&node.dir).unwrap();
    wait_dead(&mut cluster, 0, "n3");
    next_block();
    wait_copied();
    let read = next_block();
    let read: BTreeSet<&str> = read.lines().collect();
    assert!(copied.iter().all(|line| read.contains(line.as_str())));
    let lost: Vec<Duration> = acked
        .iter()
        .filter(|(line, _)| !read.contains(line.as_str()))
        .map(|(_, age)| *age)
        .collect();
    println!(
        "lost {} of {} records, those of the last {:?}",
        lost.len(),
        acked.len(),
        lost.first().unwrap_or(&Duration::ZERO)
    );
    assert!(blocks.next().is_none(), "commands that are not run");
}
