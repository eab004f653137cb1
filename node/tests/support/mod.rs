//! The clusters of tests, with their data on the disk of the build.
//!
//! A cluster is *steady*: however busy the machine is, no peer is late or dead, and the leader does
//! not rebalance. A test asks for anything else, with [`quick`] or [`rebalancing`].
#![allow(
    dead_code,
    unused_imports,
    unreachable_pub,
    reason = "each test binary uses its own part"
)]

pub mod commands;
pub mod quick;
mod settled;

pub use narad_launch::{Cluster, Node, PATIENCE, wait_for};
use nix::sys::signal::{SigHandler, Signal, signal};
pub use settled::wait_settled;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

// As `build.rs` asks the linker to.
narad_wire::runtime_hooks!();

/// The deadline of a command or a client's work, which may consist of several waits.
pub const HANG: Duration = Duration::from_secs(4 * PATIENCE.as_secs());

/// The arguments of every test's node. With twice as many heartbeats, an idle cluster takes a
/// quarter more processor time.
pub const COMMON_ARGS: [&str; 6] = [
    "--heartbeat-ms=500",
    "--planner-tick-ms=1000",
    "--stop-timeout-ms=60000",
    "--segment-bytes=16777216",
    "--wal-cap-bytes=268435456",
    "--freeze-budget-ms=5",
];

/// The variables of a steady node, which the clients' tests share.
const STEADY: &str = include_str!("../../../scripts/lib/steady.env");
/// The one of them that keeps the leader from rebalancing.
const HOLD: &str = "NARAD_HOLD";

/// The `narad` under test: the one that Cargo has built, unless `NARAD_TEST_PROGRAM` names another.
pub fn program() -> &'static str {
    static NAMED: LazyLock<Option<String>> =
        LazyLock::new(|| std::env::var("NARAD_TEST_PROGRAM").ok());
    NAMED.as_deref().unwrap_or(env!("CARGO_BIN_EXE_narad"))
}

/// Runs beside a client's work, and fails the test when a node has failed or the work hangs.
pub async fn watchdog(sleep: impl AsyncFn(Duration)) {
    let began = Instant::now();
    loop {
        sleep(10 * narad_launch::LOOK_EVERY).await;
        narad_launch::check_nodes().unwrap_or_else(|failure| panic!("{failure}"));
        assert!(began.elapsed() < HANG, "the client's work hangs");
    }
}

/// Waits until the node has logged `text`, and returns its log. A metric or an answer can show an
/// event before its line is written.
pub fn wait_logged(node: &Node, text: &str) -> String {
    wait_for(&format!("{} logs {text:?}", node.id), || {
        Some(node.log()).filter(|log| log.contains(text))
    })
}

/// An empty directory for steady nodes. `name` is unique among the tests.
pub fn no_nodes(name: &str) -> Cluster {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let _ = std::fs::remove_dir_all(&dir);
    let mut cluster = Cluster::try_new(program(), dir).unwrap();
    cluster.defaults = COMMON_ARGS.into();
    cluster.env = steady_variables().collect();
    cluster
}

/// A variable that the test itself has is inherited instead, so that the starved run can keep the
/// real lateness.
fn steady_variables() -> impl Iterator<Item = (String, String)> {
    let lines = STEADY.lines().filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| line.split_once('='))
        .filter(|(variable, _)| std::env::var_os(variable).is_none())
        .map(|(variable, value)| (variable.into(), value.into()))
}

/// `count` founding members n1, n2, …, not started yet.
pub fn founders(name: &str, count: usize, more: &[&str]) -> Cluster {
    let mut cluster = no_nodes(name);
    cluster.try_add_founders("n", count, more).unwrap();
    cluster
}

/// The same, running and ready.
pub fn started(name: &str, count: usize, more: &[&str]) -> Cluster {
    let mut cluster = founders(name, count, more);
    cluster.start_ready();
    cluster
}

/// Lets the leader move partitions for the balance, as after a join. No node may run yet.
pub fn rebalancing(mut cluster: Cluster) -> Cluster {
    set_everywhere(&mut cluster, HOLD, "");
    cluster
}

/// How many times as often the nodes of a [`sweeping`] cluster sweep.
const SWEEP_SPEEDUP: &str = "10";

/// For a test that waits for retention, `delete_acked`, compaction, the release of idle logs or the
/// deletion of staged copies. One test of each keeps the default interval. No node may run yet.
pub fn sweeping(mut cluster: Cluster) -> Cluster {
    set_everywhere(&mut cluster, "NARAD_SWEEP_SPEEDUP", SWEEP_SPEEDUP);
    cluster
}

/// As [`founders`], and [`sweeping`].
pub fn sweeping_founders(name: &str, count: usize) -> Cluster {
    sweeping(founders(name, count, &[]))
}

/// Sets a variable for the nodes that a cluster has, and for those that it gets later.
fn set_everywhere(cluster: &mut Cluster, variable: &str, value: &str) {
    // Of two values for one name, a process gets the later.
    cluster.env.push((variable.into(), value.into()));
    for node in &mut cluster.nodes {
        assert!(!node.runs(), "{} would not see {variable}", node.id);
        node.env.push((variable.into(), value.into()));
    }
}

/// The first of four neighbouring ports that no other test gets.
pub fn free_ports() -> u16 {
    narad_launch::ports::claim().expect("free ports")
}

/// Whether a member, as a node shows it, has a vote.
pub fn votes(member: &serde_json::Value) -> bool {
    member["role"] == "voter" || member["role"] == "leader"
}

/// Lets the nodes that start from now on outlive [`limit_files`]. A refused write is then an error
/// to them, and not their end.
pub fn survive_file_limits() {
    // SAFETY: only the disposition of a signal that nothing here uses. The nodes inherit it.
    unsafe { signal(Signal::SIGXFSZ, SigHandler::SigIgn) }.expect("it can be ignored");
}

/// Writes of a process beyond this offset of any file fail while it is set: a soft limit, which may
/// be raised again.
pub fn limit_files(pid: i32, bytes: &str) {
    let done = Command::new("prlimit")
        .args([format!("--pid={pid}"), format!("--fsize={bytes}:")])
        .status()
        .expect("prlimit is part of util-linux");
    assert!(done.success());
}

pub fn copy_dir(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-aT")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}
