//! `narad-bench copy`: how fast a partition is copied and what that costs at each side, beside what
//! the disk, the wire and a copy without the product give.
//!
//! Invariants: everything was measured in rounds, in one run, on the same disk; every copy
//! is a whole move with its syncs, and its content is looked up at the end; the nodes are ended and
//! all data is removed, whatever happens.

mod bare;
mod lending;
mod linked;
mod outcome;

use crate::cpu;
use crate::error::{RigError, cannot_use};
use crate::freeze::{Partition, text_lines};
use crate::lines::Lines;
use crate::link::LinkArgs;
use crate::node::Cluster;
use crate::report;
use crate::report::machine::Machine;
use crate::rig::disk;
use crate::rig::memory::MemoryDisk;
use crate::rig::moves::Mover;
use crate::rig::place::program;
use crate::rig::ring::Aligned;
use crate::stop::Stop;
use crate::units::parse_bytes;
use bare::{Copied, Way};
use narad_core::access::Principal;
use narad_core::ids::NodeId;
use narad_wire::tls::{Tls, TlsMode};
use outcome::{Outcome, Round};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct CopyArgs {
    /// The narad program (default: the one beside this program)
    #[arg(long, value_name = "PATH")]
    pub narad: Option<PathBuf>,
    /// Where data goes; a directory on a real disk with room for eight times --size
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    pub dir: PathBuf,
    /// Use a disk in memory, mounted below --dir: needs root, mkfs.ext4, and six times --size and 2
    /// GiB in /dev/shm
    #[arg(long, conflicts_with = "keep")]
    pub in_memory: bool,
    /// Bytes of a copy
    #[arg(long, default_value = "1GiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub size: u64,
    /// Rounds: in each, everything is measured once
    #[arg(long, default_value_t = 9, value_name = "N")]
    pub rounds: u32,
    /// Streams of the bare copies; the product has two a move
    #[arg(long, default_value_t = 2, conflicts_with = "rtt", value_name = "N", value_parser = clap::value_parser!(u8).range(1..=16))]
    pub streams: u8,
    #[command(flatten)]
    #[allow(missing_docs)]
    pub link: LinkArgs,
    /// Text whose lines become records (default: random text)
    #[arg(long, value_name = "FILE")]
    pub input: Option<PathBuf>,
    /// Where copy.json, copy.txt and the plot go
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
    /// Leave data and logs of the nodes in place
    #[arg(long)]
    pub keep: bool,
}

/// How long the nodes have to remove the old copy of a move.
const REMOVED_WITHIN: Duration = Duration::from_secs(120);
const REMOVED_POLL: Duration = Duration::from_millis(50);

/// A cluster whose source sends in one way, and its partition.
struct Side<'a> {
    cluster: &'a Cluster,
    partition: Partition<'a>,
}

impl<'a> Side<'a> {
    fn new(cluster: &'a Cluster, mover: &'a Mover, lines: &'a Lines, size: u64) -> Self {
        let partition = Partition::new(mover, lines, "copy".into(), size, 0.0, 0);
        Self { cluster, partition }
    }

    /// One move, with what it cost.
    async fn copy(&mut self) -> Result<Copied, RigError> {
        disk::settle(self.cluster.dir())?;
        let copied = self.measured_move().await?;
        // The source deletes its copy in the background, which would slow down whatever is measured
        // next.
        let until = Instant::now() + REMOVED_WITHIN;
        while self.copies_on_disk() > 1 && Instant::now() < until {
            glommio::timer::sleep(REMOVED_POLL).await;
        }
        Ok(copied)
    }

    fn copies_on_disk(&self) -> usize {
        let nodes = self
            .cluster
            .ids()
            .into_iter()
            .map(|id| self.cluster.dir().join(id));
        let dirs = nodes.flat_map(|node| ["partitions", "deleting"].map(|name| node.join(name)));
        dirs.flat_map(std::fs::read_dir).flatten().count()
    }

    async fn measured_move(&mut self) -> Result<Copied, RigError> {
        let before = self.cluster.processes().map(|(id, pid)| (id, cpu::of(pid)));
        let before: Vec<(String, f64)> = before.collect();
        self.partition.one_move().await?;
        let Some(moved) = self.partition.last_move() else {
            return Ok(Copied::default());
        };
        let gib = moved.bytes_done as f64 / f64::from(1 << 30);
        let used = |node: &str| {
            let now = self.cluster.processes().find(|(id, _)| id == node);
            let then = before.iter().find(|(id, _)| id == node);
            match (now, then) {
                (Some((_, pid)), Some((_, then))) => (cpu::of(pid) - then) / gib,
                _ => f64::NAN,
            }
        };
        Ok(Copied {
            bytes_per_s: moved.bytes_done as f64 / (moved.elapsed_ms.max(1) as f64 / 1e3),
            source_cpu: used(&moved.source),
            target_cpu: used(&moved.target),
            machine_cpu: None,
        })
    }
}

async fn mover(cluster: &Cluster, stop: &Stop) -> Result<Mover, RigError> {
    let mover = Mover::new(&cluster.servers(), stop).await?;
    mover.take_over().await?;
    Ok(mover)
}

/// Runs everything.
pub async fn run(args: &CopyArgs, stop: &Stop) -> Result<Box<dyn report::Outcome>, RigError> {
    let link = args.link.open(2)?;
    let mut disk = args.dir.clone();
    let _mounted = MemoryDisk::replace(&mut disk, args.in_memory, args.size.saturating_mul(6))?;
    Ok(match &link {
        Some(link) => Box::new(linked::run(args, link, &disk, stop).await?),
        None => Box::new(on_loopback(args, &disk, stop).await?),
    })
}

async fn on_loopback(args: &CopyArgs, disk: &Path, stop: &Stop) -> Result<Outcome, RigError> {
    let machine = Machine::of(disk);
    let narad = program(args.narad.as_ref());
    let mut splice = Cluster::start(&narad, disk, 2)?;
    splice.keep = args.keep;
    let dir = splice.dir().to_owned();
    let mut read_send = Cluster::start_with(&narad, &dir, 2, &["--copy-path", "read-send"])?;
    read_send.keep = args.keep;

    let certs = dir.join("certs");
    let tls = certificates(&narad, &certs).map_err(cannot_use(&certs))?;
    // Nodes dial each other with TLS, while this program may stay in clear text.
    let flags = [
        "--certs-dir",
        &certs.to_string_lossy(),
        "--tls",
        "optional",
        "--access",
        "off",
    ];
    let mut encrypted = Cluster::start_with(&narad, read_send.dir(), 2, &flags)?;
    encrypted.keep = args.keep;

    narad_storage::prepare_executor(&dir).await?;
    let source = dir.join("raw-source");
    disk::source_file(&source, args.size).map_err(cannot_use(&source))?;
    let lines = text_lines(args.input.as_ref())?;

    let movers = [
        mover(&splice, stop).await?,
        mover(&read_send, stop).await?,
        mover(&encrypted, stop).await?,
    ];
    let mut sides = [
        Side::new(&splice, &movers[0], &lines, args.size),
        Side::new(&read_send, &movers[1], &lines, args.size),
        Side::new(&encrypted, &movers[2], &lines, args.size),
    ];
    for side in &mut sides {
        // The first one fills the partition; it does not count.
        side.copy().await?;
    }

    let mut rounds = Vec::new();
    for round in 0..args.rounds {
        eprintln!("copy: round {} of {}", round + 1, args.rounds);
        stop.check()?;
        rounds.push(one_round(args, &dir, &source, &mut sides, &tls).await?);
    }

    let mut lost = 0;
    for side in sides {
        lost += side.partition.end().await?.lost;
    }
    Ok(Outcome::new(args, machine, rounds, lost))
}

fn certificates(narad: &Path, dir: &Path) -> std::io::Result<std::sync::Arc<Tls>> {
    crate::node::certificates(narad, dir, &[&["node", "b1", "b2"]])?;
    Tls::load(dir, Principal::Node(NodeId("b1".into())), TlsMode::Required)
        .map_err(std::io::Error::other)
}

async fn one_round(
    args: &CopyArgs,
    dir: &Path,
    source: &Path,
    sides: &mut [Side<'_>; 3],
    tls: &Tls,
) -> Result<Round, RigError> {
    let target = dir.join("raw-target");
    let size = args.size;
    let streams = usize::from(args.streams);
    let [splice, read_send, encrypted] = sides;
    let bare = async |way| {
        disk::settle(dir)?;
        bare::copy(source, &target, size, streams, way).await
    };
    let disk =
        |from, to| disk::settle(dir).and_then(|()| disk::bandwidth(from, to, size, Aligned::huge));

    Ok(Round {
        splice: splice.copy().await?,
        bare_splice: bare(Way::Splice).await?,
        read_send: read_send.copy().await?,
        bare_read_send: bare(Way::ReadSend).await?,
        tls: encrypted.copy().await?,
        bare_tls: bare(Way::Tls(tls.current())).await?,
        disk_read: disk(Some(source), None)?,
        disk_write: disk(None, Some(&target))?,
        disk_copy: disk(Some(source), Some(&target))?,
        cores: std::thread::available_parallelism().map_or(1, usize::from),
        loopback: bare::loopback(streams, size)?,
        rsync: rsync(source, &target, size),
        checksum_cpu: bare::checksum(),
    })
}

/// What rsync gives between two files of this disk, where it is installed.
fn rsync(from: &Path, to: &Path, bytes: u64) -> Option<f64> {
    let began = Instant::now();
    let status = Command::new("rsync")
        .args(["--whole-file", "--fsync"])
        .args([from, to])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    let took = began.elapsed().as_secs_f64();
    let _ = std::fs::remove_file(to);
    status.ok()?.success().then_some(bytes as f64 / took)
}
