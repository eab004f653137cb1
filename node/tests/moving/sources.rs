//! Sources that die, are cut off, or change while they are copied.

use crate::client::{content, drain, eventually, only_if, topic, with_client};
use crate::stage::{
    PARTITIONS, Plan, SLOW_BATCHES, SLOW_BYTES_PER_S, Steps, TOPIC, addrs_without, begin, begin_in,
    begin_quick, bystanders, check_end, check_stored_once, choose, forget_write_rate, logged,
    names, order_planned, partitions, produce, produce_at, throttle, wait_copied, wait_moved,
    wait_open,
};
use crate::support::commands::run;
use crate::support::{
    Cluster, Node, founders, quick, rebalancing, sweeping, sweeping_founders, wait_for,
    wait_settled,
};
use narad_core::ids::Offset;
use narad_wire::build_view;
use narad_wire::client::{Produced, Settings};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

#[test]
fn a_source_that_dies_before_its_copy_is_whole_is_not_promoted_over() {
    let (mut cluster, addrs, plan, acked) = begin_quick("source-dies-early", SLOW_BATCHES);
    throttle(&addrs, SLOW_BYTES_PER_S);
    order_planned(&addrs, &plan);
    wait_copied(&mut cluster, &plan, 1);
    cluster.node(&plan.from).kill();
    // Its death is waited out, and the promotion is refused by the target itself.
    let target = cluster.node(&plan.to);
    wait_for("the promotion is refused", || {
        let refused = "does not reach the high-watermark";
        target.log().contains(refused).then_some(())
    });
    let alive = vec![target.addr()];
    let index = plan.partition as usize;
    let part = with_client(alive, async move |client| {
        partitions(&client).await[index].clone()
    });
    assert_eq!((part.owner, part.epoch), (plan.from.clone(), plan.epoch));
    assert_eq!(part.target, plan.to, "the copy waits for its source");
    cluster.node(&plan.from).start_ready();
    throttle(&addrs, 0);
    check_end(&mut cluster, &addrs, &plan, acked);
}

/// Isolates a source that holds records which nobody else has, until its target is promoted. It is
/// left standing still.
fn promote_over_isolated(name: &str) -> (Cluster, Vec<String>, Plan, BTreeSet<String>) {
    let (mut cluster, addrs, plan, mut acked) = begin_in(quick::founders(name, 4, &[]), 1);
    forget_write_rate(&mut cluster, &plan);
    // A target that stood still could be taken for dead, and lose its move.
    let steps = Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);
    let held = steps.hold("begin");

    // The copy is whole as far as the source has told. What it takes now, only it has.
    let mut late = 0;
    for n in 0..50 {
        // No name may begin another: on the disk, `late-1` and the next byte can read `late-10`.
        let name = format!("late-{n:02}");
        if let Some(taken) = produce_at(cluster.node(&plan.from), &plan, &name) {
            late += u32::from(matches!(taken, Produced::Committed { .. }));
            acked.insert(name);
        }
    }
    assert!(late > 0, "the source took nothing behind what it had told");

    let others = bystanders(&cluster, &plan);
    for id in &others {
        cluster.node(id).pause();
    }

    // Without a leader its lease runs out, while nobody can call it dead: it fences itself.
    let source = cluster.node(&plan.from);
    let mut n = 0;
    wait_for("the source fences itself", || {
        n += 1;
        let name = format!("fenced-{n}");
        let taken = produce_at(source, &plan, &name)?;
        acked.insert(name);
        (taken == Produced::Accepted).then_some(())
    });

    source.pause();
    for id in &others {
        cluster.node(id).signal(Signal::SIGCONT);
    }
    drop((steps, held));
    let alive = addrs_without(&cluster, &plan.from);
    wait_moved(&alive, &plan);
    (cluster, addrs, plan, acked)
}

#[test]
fn an_isolated_source_is_fenced_before_it_is_promoted_over_and_its_later_records_come_back() {
    let (mut cluster, addrs, plan, acked) = promote_over_isolated("source-isolated");
    // Whoever gave it up now would lose them, and is told so.
    let path = format!("/v1/cluster/members/{}/forget", plan.from);
    let loss = cluster.node(&plan.to).get(&path).expect("it is dead");
    let told = (&loss["copies"][0]["partition"], &loss["copies"][0]["end"]);
    assert_eq!(told, (&plan.partition.into(), &"promoted".into()), "{loss}");
    cluster.node(&plan.from).signal(Signal::SIGCONT);
    check_end(&mut cluster, &addrs, &plan, acked);
}

#[test]
fn an_old_copy_whose_last_records_are_damaged_is_kept_and_the_others_come_back() {
    let (mut cluster, addrs, plan, mut acked) = promote_over_isolated("source-damaged");
    let source = cluster.node(&plan.from);
    source.kill();
    // Not the last one: a torn tail would be something else.
    damage(&source.dir.join("partitions"), b"late-10");
    source.start_ready();
    let kept = source.dir.join("damaged");
    wait_for("the damaged copy is kept", || {
        let mut found = std::fs::read_dir(&kept).ok()?;
        found.next()?.ok()
    });
    assert!(acked.remove("late-10"), "it was acknowledged");
    check_end(&mut cluster, &addrs, &plan, acked);
    assert_eq!(std::fs::read_dir(&kept).expect("kept").count(), 1);
}

/// Changes one byte of the only place below `dir` that holds `name` as a record.
fn damage(dir: &Path, name: &[u8]) {
    let mut places = Vec::new();
    for copy in std::fs::read_dir(dir).expect("partitions") {
        for file in std::fs::read_dir(copy.expect("a copy").path()).expect("files") {
            let path = file.expect("a file").path();
            let bytes = std::fs::read(&path).expect("its bytes");
            let found = bytes.windows(name.len()).enumerate();
            let found = found.filter(|(_, window)| *window == name);
            places.extend(found.map(|(at, _)| (path.clone(), at)));
        }
    }
    let [(path, at)] = &places[..] else {
        panic!("one place was expected: {places:?}");
    };
    let file = File::options().write(true).open(path).expect("opened");
    let changed = [name[0] ^ 1];
    file.write_all_at(&changed, *at as u64).expect("written");
    file.sync_all().expect("synced");
}

/// The bytes that a restart would find in a node's only staging.
fn checkpointed_bytes(data_dir: &Path) -> Option<u64> {
    let staging = std::fs::read_dir(data_dir.join("staging")).ok()?.next()?;
    let saved = std::fs::read(staging.ok()?.path().join("staged.json")).ok()?;
    let saved: serde_json::Value = serde_json::from_slice(&saved).ok()?;

    let segments = saved["segments"].as_array()?.iter();
    segments.map(|segment| segment["len"].as_u64()).sum()
}

#[test]
fn a_target_that_starts_again_does_not_copy_again_what_it_has() {
    let (mut cluster, addrs, plan, acked) = begin("resumes", 40);
    throttle(&addrs, 2 << 20);
    order_planned(&addrs, &plan);
    let whole = 40 * 100 * 4_096;
    let enough = 8 << 20;
    wait_copied(&mut cluster, &plan, enough);
    let target = cluster.node(&plan.to);
    wait_for("a checkpoint has ended", || {
        (checkpointed_bytes(&target.dir)? >= enough / 2).then_some(())
    });
    let before = target.log().len();
    cluster.node(&plan.to).kill();
    cluster.node(&plan.to).start_ready();
    throttle(&addrs, 0);
    wait_moved(&addrs, &plan);
    let log = cluster.node(&plan.to).log().split_off(before);
    let again: u64 = logged(&log, "pass copied", "bytes").iter().sum();
    assert!(again > 0, "passes are logged: {log}");
    assert!(
        again < whole - enough / 4,
        "{again} bytes of {whole} were copied again"
    );
    check_end(&mut cluster, &addrs, &plan, acked);
    check_stored_once(&addrs, &plan);
}

fn wait_emptied(addrs: &[String], partition: u32) {
    with_client(addrs.to_vec(), async move |client| {
        let shown = async || content(&client, TOPIC, partition).await.len();
        eventually(async || only_if(shown().await, |count| *count == 0)).await;
    });
}

#[test]
fn a_partition_that_retention_has_emptied_moves_and_its_offsets_go_on() {
    let mut cluster = sweeping_founders("retention-emptied", 3);
    cluster.start_ready();
    cluster.leader();
    let addrs = cluster.addrs();
    let parts = with_client(addrs.clone(), async move |client| {
        let settings = build_view!(Settings {
            retention_ms: 1_000,
        });
        topic(&client, TOPIC, PARTITIONS, settings).await;
        let mut acked = BTreeSet::new();
        for partition in 0..PARTITIONS {
            produce(&client, partition, names("gone", 30), &mut acked).await;
        }
        partitions(&client).await
    });
    wait_settled(&addrs[0]);

    let plan = choose(&mut cluster, &parts);
    wait_emptied(&addrs, plan.partition);

    order_planned(&addrs, &plan);
    wait_moved(&addrs, &plan);

    let target = cluster.node(&plan.to);
    let offset = wait_for("the new owner takes a record", || {
        match produce_at(target, &plan, "new")? {
            Produced::Committed { offset, .. } => Some(offset),
            Produced::Accepted => None,
        }
    });
    assert!(offset >= Offset(30), "offset {offset} was used before");
}

#[test]
fn segments_that_are_being_copied_outlive_their_retention_until_the_copy_is_done() {
    let cluster = founders("retention-copying", 3, &["--segment-bytes=1048576"]);
    let (mut cluster, addrs, plan, _) = begin_in(sweeping(cluster), 2 * SLOW_BATCHES);
    throttle(&addrs, SLOW_BYTES_PER_S);
    order_planned(&addrs, &plan);
    wait_copied(&mut cluster, &plan, 1);

    let alter = format!("topic alter {TOPIC} --retention-ms 1s --accept-loss");
    run(&addrs[0], &alter);

    // The source's other partition shows its sweeps. The second one begins when the first has met
    // the copy.
    let parts = with_client(addrs.clone(), async |client| partitions(&client).await);
    let other = parts.iter().rfind(|part| part.owner == plan.from);
    let other = Plan {
        partition: other.unwrap().index,
        ..plan.clone()
    };
    wait_emptied(&addrs, other.partition);
    wait_open(
        cluster.node(&plan.from),
        &other,
        "later",
        &mut BTreeSet::new(),
    );
    wait_emptied(&addrs, other.partition);

    throttle(&addrs, 0);
    let target = cluster.node(&plan.to);
    let ended = wait_for("the move ends", || {
        target.get("/v1/cluster/moves")?["finished"].get(0).cloned()
    });
    assert_eq!(ended["outcome"], "flipped", "{ended}");
    let log = target.log();
    assert!(!log.contains("it is copied again"), "{log}");

    // And then retention does its work at the new owner.
    wait_emptied(&addrs, plan.partition);
}

#[test]
fn new_leaders_plan_nothing_twice_and_destroy_nothing() {
    let cluster = rebalancing(quick::founders("new-leaders", 3, &["--shards=2"]));
    let (mut cluster, addrs, _, acked) = begin_in(cluster, 1);

    let look = |addrs: &[String]| {
        with_client(addrs.to_vec(), async move |client| {
            let parts = partitions(&client).await;
            parts
                .into_iter()
                .map(|part| (part.index, part.owner, part.epoch, part.target))
                .collect::<Vec<_>>()
        })
    };

    let before = look(&addrs);
    for _ in 0..3 {
        let leader = cluster.leader();
        cluster.node(&leader).kill();
        let alive = addrs_without(&cluster, &leader);
        wait_for("another node leads, and has noticed the death", || {
            let node = cluster.nodes.iter().find(|node| node.id != leader)?;
            (node.member(&leader)?["status"] == "dead").then_some(())
        });

        // A pass is counted when it begins, so the first of these has ended by the second. Every
        // node counts, since the leader may change again.
        let passes = || {
            let count = |node: &Node| node.metric("narad_controller_passes_total");
            cluster.nodes.iter().filter_map(count).sum::<u64>()
        };
        let enough = passes() + 2;
        wait_for("a whole pass", || (passes() >= enough).then_some(()));

        assert_eq!(look(&alive), before, "a dead owner's partitions stay");
        cluster.node(&leader).start_ready();
    }

    assert_eq!(look(&addrs), before);
    with_client(addrs, async move |client| {
        drain(&client, TOPIC, &acked).await;
    });
}
