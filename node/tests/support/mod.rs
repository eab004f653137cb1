//! The clusters of tests, with their data on the disk of the build.
#![allow(
    dead_code,
    unused_imports,
    unreachable_pub,
    reason = "each test binary uses its own part"
)]

pub mod commands;

pub use narad_launch::{Cluster, Node, PATIENCE, wait_for};
use nix::sys::signal::{SigHandler, Signal, signal};
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

// As `build.rs` asks the linker to.
narad_wire::runtime_hooks!();

/// The deadline of a command or a client's work, which may consist of several waits.
pub const HANG: Duration = Duration::from_secs(4 * PATIENCE.as_secs());

/// Short enough that a death shows in a test, long enough for a busy machine. With twice as many
/// heartbeats, an idle cluster takes a quarter more processor time.
pub const QUICK: [&str; 13] = [
    "--heartbeat-ms=500",
    "--election-min-ms=800",
    "--election-max-ms=1600",
    "--move-lease-ms=3000",
    "--clock-drift-ms=200",
    "--dead-after-ms=4000",
    "--force-promote-after-ms=8000",
    "--freeze-ttl-ms=2000",
    "--planner-tick-ms=1000",
    "--stop-timeout-ms=60000",
    "--segment-bytes=16777216",
    "--wal-cap-bytes=268435456",
    "--freeze-budget-ms=5",
];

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

/// An empty directory for nodes with [`QUICK`] timings. `name` is unique among the tests.
pub fn no_nodes(name: &str) -> Cluster {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let _ = std::fs::remove_dir_all(&dir);
    let mut cluster = Cluster::try_new(program(), dir).unwrap();
    cluster.defaults = &QUICK;
    cluster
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

/// How many times as often the nodes of [`sweeping_founders`] sweep.
pub const SWEEP_SPEEDUP: u32 = 10;

/// As [`founders`], for a test that waits for retention, `delete_acked`, compaction, the release of
/// idle logs or the deletion of staged copies. One test of each keeps the default interval.
pub fn sweeping_founders(name: &str, count: usize) -> Cluster {
    let mut cluster = founders(name, count, &[]);
    for node in &mut cluster.nodes {
        node.env
            .push(("NARAD_SWEEP_SPEEDUP".into(), SWEEP_SPEEDUP.to_string()));
    }
    cluster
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
