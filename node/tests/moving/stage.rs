//! The stage on which moves are played: clusters, a topic, the planned move, and its end.
//!
//! Invariants: what was acknowledged is remembered by name and looked for at the end;
//! every wait has a generous bound.

use crate::client::{content, drain, eventually, only_if, text, three_nodes, topic, with_client};
use crate::support::{Cluster, Node, PATIENCE, quick, wait_for, wait_settled};
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Client, PartitionView, Produced, Settings};
use narad_wire::convert::Record;
use rand::prelude::{SeedableRng, StdRng};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub(crate) const TOPIC: &str = "moving";
/// Bytes of one record of the copies that are to take a while.
pub(crate) const RECORD_BYTES: usize = 4_096;

/// In a cluster of three one partition more than nodes: one node owns two, and gives one of them
/// away without anything being planned because of it.
pub(crate) const PARTITIONS: u32 = 4;

/// A throttle under which a move of [`SLOW_BATCHES`] takes a minute, so that a test meets it under
/// way.
pub(crate) const SLOW_BYTES_PER_S: u64 = 32 << 10;
pub(crate) const SLOW_BATCHES: usize = 5;

/// The generator of one run. Its seed is printed, and can be set with `NARAD_TEST_SEED`.
pub(crate) fn seeded_rng() -> StdRng {
    let given = std::env::var("NARAD_TEST_SEED").ok();
    let seed = given
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(rand::random);
    println!("NARAD_TEST_SEED={seed}");
    StdRng::seed_from_u64(seed)
}

pub(crate) async fn partitions(client: &Client) -> Vec<PartitionView> {
    let topic = eventually(async || client.describe_topic(TOPIC).await);
    topic.await.partitions
}

/// Waits until a partition is as wanted.
pub(crate) async fn partition_when(
    client: &Client,
    index: usize,
    is_so: impl Fn(&PartitionView) -> bool,
) -> PartitionView {
    eventually(async || only_if(partitions(client).await.remove(index), &is_so)).await
}

/// Orders a move until it is taken: a leader may be changing, or an old copy still be there.
pub(crate) async fn order(client: &Client, partition: u32, to: &str) {
    let until = Instant::now() + PATIENCE;
    while let Err(error) = client.move_to(TOPIC, PartitionIndex(partition), to).await {
        let now = partitions(client).await[partition as usize].clone();
        if now.target == to || now.owner == to {
            return;
        }
        assert!(Instant::now() < until, "{error}");
        glommio::timer::sleep(Duration::from_millis(200)).await;
    }
}

/// Produces records to one partition and adds what was acknowledged to `acked`.
pub(crate) async fn produce(
    client: &Client,
    partition: u32,
    names: Vec<String>,
    acked: &mut BTreeSet<String>,
) {
    let records: Vec<Record> = names.iter().map(|name| text(name)).collect();
    eventually(async || {
        let results = client.produce_once(TOPIC, &records, Some(PartitionIndex(partition)));
        only_if(results.await, |all| {
            all.as_ref().is_ok_and(|all| all.iter().all(Result::is_ok))
        })
        .map(drop)
    })
    .await;
    acked.extend(names);
}

/// Waits until a partition's log has so many records. Unlike [`wait_settled`], it can be used while
/// a move is under way.
pub(crate) async fn wait_appended(client: &Client, partition: u32, records: u64) {
    eventually(async || {
        let hwm = partitions(client).await[partition as usize].hwm;
        only_if(hwm, |hwm| *hwm >= records)
    })
    .await;
}

pub(crate) fn names(tag: &str, count: usize) -> Vec<String> {
    (0..count)
        .map(|n| {
            let head = format!("{tag}-{n}-");
            let fill = "x".repeat(RECORD_BYTES - head.len());
            head + &fill
        })
        .collect()
}

/// Who gives which partition to whom.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) partition: u32,
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) epoch: u64,
}

pub(crate) fn choose(cluster: &mut Cluster, parts: &[PartitionView]) -> Plan {
    let leader = cluster.leader();
    let owned = |id: &str| parts.iter().filter(|p| p.owner == id).count();
    let ids = cluster.ids();
    let from = ids
        .iter()
        .find(|id| owned(id) == 2)
        .expect("one owns two")
        .clone();
    // Not the leader, where that is possible: a leader's death is another test.
    let to = ids
        .iter()
        .filter(|id| **id != from)
        .max_by_key(|id| **id != leader);
    let part = parts
        .iter()
        .find(|p| p.owner == from)
        .expect("it owns some");
    Plan {
        partition: part.index,
        to: to.expect("three nodes").clone(),
        epoch: part.epoch,
        from,
    }
}

pub(crate) fn wait_moved(client_addrs: &[String], plan: &Plan) {
    let plan = plan.clone();
    with_client(client_addrs.to_vec(), async move |client| {
        partition_when(&client, plan.partition as usize, |now| {
            now.owner == plan.to && now.epoch == plan.epoch + 1 && now.target.is_empty()
        })
        .await;
    });
}

/// Starts three steady nodes, and goes on as [`filled`].
pub(crate) fn begin(name: &str, count: usize) -> (Cluster, Vec<String>, Plan, BTreeSet<String>) {
    let (cluster, addrs) = three_nodes(name);
    filled(cluster, addrs, count)
}

/// The same with [`quick`] nodes.
pub(crate) fn begin_quick(
    name: &str,
    count: usize,
) -> (Cluster, Vec<String>, Plan, BTreeSet<String>) {
    begin_in(quick::founders(name, 3, &["--shards=2"]), count)
}

/// The same with founders that are not started yet.
pub(crate) fn begin_in(
    mut cluster: Cluster,
    count: usize,
) -> (Cluster, Vec<String>, Plan, BTreeSet<String>) {
    cluster.start_ready();
    cluster.leader();
    let addrs = cluster.addrs();
    filled(cluster, addrs, count)
}

/// Plans a move in a running cluster. Its partition gets `count` batches of 100 records, and each
/// other partition gets one.
pub(crate) fn filled(
    mut cluster: Cluster,
    addrs: Vec<String>,
    count: usize,
) -> (Cluster, Vec<String>, Plan, BTreeSet<String>) {
    let count_of_parts = u32::try_from(cluster.nodes.len()).expect("few") + 1;
    let parts = with_client(addrs.clone(), async move |client| {
        topic(&client, TOPIC, count_of_parts, Settings::default()).await;
        partitions(&client).await
    });
    let plan = choose(&mut cluster, &parts);

    let moving = plan.partition;
    let acked = with_client(addrs.clone(), async move |client| {
        let mut acked = BTreeSet::new();
        for partition in 0..count_of_parts {
            let batches = if partition == moving { count } else { 1 };
            for batch in 0..batches {
                let tag = format!("first-{partition}-{batch}");
                produce(&client, partition, names(&tag, 100), &mut acked).await;
            }
        }
        acked
    });
    wait_settled(&addrs[0]);
    (cluster, addrs, plan, acked)
}

/// Starts the target again so that it does `fault` to itself at `step` of its next move, once.
pub(crate) fn prepare_target(cluster: &mut Cluster, plan: &Plan, fault: &str, step: &str) {
    restart_with(cluster.node(&plan.to), fault, step);
}

/// Starts a node again, with a variable for this start only.
pub(crate) fn restart_with(node: &mut Node, variable: &str, value: &str) {
    node.next_env.push((variable.into(), value.into()));
    node.restart();
}

/// Holds a target's move at its steps while the rest of the node runs. Dropping it lets all further
/// steps pass.
pub(crate) struct Steps(UnixListener, std::path::PathBuf);

impl Steps {
    /// Of all the nodes whose `NARAD_STEP_SOCKET` names this path.
    pub(crate) fn at(socket: std::path::PathBuf) -> Self {
        let steps = Self(UnixListener::bind(&socket).unwrap(), socket);
        steps.0.set_nonblocking(true).unwrap();
        steps
    }

    pub(crate) fn of_target(cluster: &mut Cluster, plan: &Plan) -> Self {
        Self::of(cluster.node(&plan.to))
    }

    /// Restarts a node, so that it announces its steps.
    pub(crate) fn of(node: &mut Node) -> Self {
        // A socket's path must be short.
        let socket = std::env::temp_dir().join(format!("narad-steps-{}", node.pid()));
        let steps = Self::at(socket);
        restart_with(node, "NARAD_STEP_SOCKET", steps.1.to_str().unwrap());
        steps
    }

    /// Lets the target go on until it is about to take `step`; dropping the result releases it.
    pub(crate) fn hold(&self, step: &str) -> UnixStream {
        wait_for(step, || {
            let (held, _) = self.0.accept().ok()?;
            let line = BufReader::new(&held).lines().next()?.ok()?;
            line.starts_with(step).then_some(held)
        })
    }
}

impl Drop for Steps {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.1);
    }
}

/// Waits until the process has stopped itself.
pub(crate) fn wait_stopped(node: &Node) {
    let path = format!("/proc/{}/stat", node.pid());
    wait_for(&format!("{} stands still", node.id), || {
        let stat = std::fs::read_to_string(&path).ok()?;
        let state = stat.rsplit_once(") ")?.1.chars().next()?;
        (state == 'T').then_some(())
    });
}

/// Orders the planned move.
pub(crate) fn order_planned(addrs: &[String], plan: &Plan) {
    let ordered = plan.clone();
    with_client(addrs.to_vec(), async move |client| {
        order(&client, ordered.partition, &ordered.to).await;
    });
}

/// Produces one record to the planned partition at `node` alone: taken by its log, or by a WAL.
/// `None` while neither takes it, or nobody knows.
pub(crate) fn produce_at(node: &Node, plan: &Plan, name: &str) -> Option<Produced> {
    let addrs = vec![node.addr()];
    let name = name.to_owned();
    let named = Some(PartitionIndex(plan.partition));
    with_client(addrs, async move |client| {
        let results = client
            .produce_once(TOPIC, &[text(&name)], named)
            .await
            .ok()?;
        Some(results.into_iter().next()?.ok()?.place)
    })
}

/// Waits until a record for the planned partition is taken by the log at `node`; its names are
/// added to what was acknowledged.
pub(crate) fn wait_open(node: &Node, plan: &Plan, tag: &str, acked: &mut BTreeSet<String>) {
    let mut n = 0;
    wait_for(&format!("{} takes records", node.id), || {
        n += 1;
        let name = format!("{tag}-{n}");
        let taken = produce_at(node, plan, &name)?;
        acked.insert(name);
        matches!(taken, Produced::Committed { .. }).then_some(())
    });
}

/// Numbers behind `field=` in the lines of a log that hold `needle`.
pub(crate) fn logged(log: &str, needle: &str, field: &str) -> Vec<u64> {
    let field = format!("{field}=");
    let lines = log.lines().filter(|line| line.contains(needle));
    lines
        .filter_map(|line| {
            let plain: String = plain(line);
            let (_, rest) = plain.split_once(&field)?;
            let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
            digits.parse().ok()
        })
        .collect()
}

/// A line without the colours of a terminal.
fn plain(line: &str) -> String {
    let mut out = String::new();
    let mut skip = false;
    for c in line.chars() {
        skip |= c == '\u{1b}';
        if !skip {
            out.push(c);
        }
        skip &= c != 'm';
    }
    out
}

/// The move has ended: the partition takes records at its new owner, and everything is there.
pub(crate) fn check_end(
    cluster: &mut Cluster,
    addrs: &[String],
    plan: &Plan,
    mut acked: BTreeSet<String>,
) {
    wait_moved(addrs, plan);
    wait_open(cluster.node(&plan.to), plan, "last", &mut acked);
    with_client(addrs.to_vec(), async move |client| {
        drain(&client, TOPIC, &acked).await;
    });
}

/// Checks that the planned partition has no record twice.
pub(crate) fn check_stored_once(addrs: &[String], plan: &Plan) {
    let partition = plan.partition;
    let stored = with_client(addrs.to_vec(), async move |client| {
        content(&client, TOPIC, partition).await
    });
    assert_eq!(BTreeSet::from_iter(&stored).len(), stored.len());
}

/// Limits the copies, or lifts the limit (0).
pub(crate) fn throttle(addrs: &[String], bytes_per_s: u64) {
    with_client(addrs.to_vec(), async move |client| {
        eventually(async || client.throttle(Some(bytes_per_s)).await).await;
    });
}

/// Waits until so many bytes are at the target.
pub(crate) fn wait_copied(cluster: &mut Cluster, plan: &Plan, bytes: u64) {
    let node = cluster.node(&plan.to);
    wait_for("bytes are copied", || {
        let view = node.get("/v1/cluster/moves")?;
        let moves = view["moves"].as_array()?.clone();
        let mine = moves.iter().find(|m| m["partition"] == plan.partition)?;
        (mine["bytes_done"].as_u64()? >= bytes).then_some(())
    });
}

/// The nodes that take no part in the move.
pub(crate) fn bystanders(cluster: &Cluster, plan: &Plan) -> Vec<String> {
    let ids = cluster.ids().into_iter();
    ids.filter(|id| *id != plan.from && *id != plan.to)
        .collect()
}

pub(crate) fn addrs_without(cluster: &Cluster, id: &str) -> Vec<String> {
    let others = cluster.nodes.iter().filter(|node| node.id != id);
    others.map(Node::addr).collect()
}

/// Plans the move of a topic's only partition.
pub(crate) fn plan_single(part: PartitionView) -> Plan {
    Plan {
        partition: 0,
        to: if part.owner == "n1" { "n2" } else { "n1" }.into(),
        from: part.owner,
        epoch: part.epoch,
    }
}

/// Runs `work` while the source gets `records` at a time, with a short pause between the calls.
pub(crate) fn under_writes<T>(
    source: String,
    plan: &Plan,
    records: usize,
    acked: &mut BTreeSet<String>,
    work: impl FnOnce() -> T,
) -> T {
    let halt = Arc::new(AtomicBool::new(false));
    let stop = halt.clone();
    let partition = plan.partition;
    let (started, has_started) = std::sync::mpsc::channel();
    let writer = std::thread::spawn(move || {
        with_client(vec![source], async move |client| {
            let mut acked = BTreeSet::new();
            while !stop.load(Ordering::SeqCst) {
                let batch = names(&format!("busy-{}", acked.len()), records);
                produce(&client, partition, batch, &mut acked).await;
                started.send(()).unwrap();
                glommio::timer::sleep(Duration::from_millis(10)).await;
            }
            acked
        })
    });
    has_started.recv().unwrap();
    let result = work();
    halt.store(true, Ordering::SeqCst);
    acked.extend(writer.join().expect("the writes go through"));
    result
}

pub(crate) fn sent_bytes(source: &Node) -> u64 {
    let sent = source.metric(r#"narad_copied_bytes_total{direction="Out"}"#);
    sent.unwrap_or(0)
}

/// Restarts the source, which then reports no writes. Otherwise it depends on the machine's speed
/// whether the first records still count as recent, and so whether the target follows the log.
pub(crate) fn forget_write_rate(cluster: &mut Cluster, plan: &Plan) {
    let source = cluster.node(&plan.from);
    assert!(source.stop().success());
    source.start_ready();
}
