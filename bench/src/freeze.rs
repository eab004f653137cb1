//! `narad-bench freeze`: how long a moving partition takes no appends, against W/B and size.
//!
//! Invariants: what is compared was measured in turns, in one run; a move is ordered and
//! waited for through the client interface; every acknowledged record is looked up afterwards, by
//! content; the nodes are ended and their data is removed, whatever happens.

mod bare;
mod bars;
mod jobs;
mod moving;
mod outcome;
mod partition;
mod point;

pub use outcome::Outcome;
pub use point::Point;

use crate::lines::{Lines, LinesError};
use crate::link::{Link, LinkArgs, default_with_rtt};
use crate::load::LoadError;
use crate::node::{Cluster, NodeError};
use crate::report::machine::Machine;
use crate::rig::memory::{MemoryDisk, MemoryDiskError};
use crate::rig::place::program;
use crate::servers::Servers;
use crate::stop::Stop;
use crate::units::parse_bytes;
pub(crate) use moving::Mover;
use moving::Route;
use narad_wire::error::WireError;
pub(crate) use partition::Partition;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

/// After a move, until the next one.
const REST: Duration = Duration::from_secs(1);
/// Before each replay of the bare steps: a freeze comes once, after a while of other work, when the clock that
/// the file system keeps has gone on and nothing of it is in the caches. One replay right behind another
/// would be spared the inodes' writes and half of the time.
const REPLAY_REST: Duration = Duration::from_millis(200);
/// Replays of the bare steps of which the median stands beside a move: one that something disturbs says nothing.
const REPLAYS: usize = 5;

/// What the bare steps take here and now.
async fn typical(bare: &mut bare::Bare) -> std::io::Result<Duration> {
    let mut took = [Duration::ZERO; REPLAYS];
    for one in &mut took {
        glommio::timer::sleep(REPLAY_REST).await;
        *one = bare.replay()?;
    }
    took.sort_unstable();
    Ok(took[REPLAYS / 2])
}

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
#[command(
    mut_arg("ratios", default_with_rtt(Some("0,0.5,0.9"))),
    mut_arg("steered", default_with_rtt(None)),
    mut_arg("sizes", default_with_rtt(Some("4KiB"))),
    mut_arg("leases", default_with_rtt(Some("0"))),
    mut_arg("waiting", default_with_rtt(Some("0"))),
    after_help = "With --rtt, the defaults are --ratios 0,0.5,0.9 --sizes 4KiB --leases 0 --waiting 0, and nothing is steered."
)]
pub struct FreezeArgs {
    /// The narad program (default: the one beside this program)
    #[arg(long, value_name = "PATH")]
    pub narad: Option<PathBuf>,
    /// Where data goes; a directory on a real disk
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    pub dir: PathBuf,
    /// Use a disk in memory, mounted below --dir: needs root, mkfs.ext4, and 3 GiB or more in /dev/shm
    #[arg(long, conflicts_with_all = ["keep", "server"])]
    pub in_memory: bool,
    /// Nodes of the cluster
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u8).range(2..=9))]
    pub nodes: u8,
    /// A cluster that runs already, instead of one of its own: its addresses. Its throttle is set
    #[arg(
        long,
        conflicts_with = "rtt",
        value_name = "HOST:PORT,…",
        value_delimiter = ','
    )]
    pub server: Vec<String>,
    #[command(flatten)]
    #[allow(missing_docs)]
    pub link: LinkArgs,
    /// Moves of a point
    #[arg(long, default_value_t = 9, value_name = "N")]
    pub moves: u32,
    /// W/B of the points
    #[arg(
        long,
        default_value = "0,0.1,0.25,0.5,0.75,0.9,0.95,1,1.25,2",
        value_delimiter = ',',
        value_name = "RATIO,…"
    )]
    pub ratios: Vec<f64>,
    /// W/B of further points, whose records have no key and whose topic has a second partition
    #[arg(long, default_value = "1.25,2", value_delimiter = ',', num_args = 0.., value_name = "RATIO,…")]
    pub steered: Vec<f64>,
    /// Bytes in the partition of each W/B before its first move: a move takes S / B / (1 - W/B)
    #[arg(long, default_value = "8MiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub size: u64,
    /// B of these, set with the product's throttle; low enough that the writer does not change it. A --link-rate
    /// that is no higher takes its place, without a throttle
    #[arg(long, default_value = "16MiB/s", value_parser = parse_bytes, value_name = "RATE")]
    pub bandwidth: u64,
    /// Sizes that are moved in turns, without writes and without a throttle
    #[arg(
        long,
        default_value = "64MiB,8GiB",
        value_delimiter = ',',
        value_parser = parse_bytes,
        value_name = "SIZE,…"
    )]
    pub sizes: Vec<u64>,
    /// Leases of a further partition, which is moved in turns with one that has no jobs
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u32).range(..=64_000))]
    pub leases: u32,
    /// Records that wait for a retry in that partition; 0 and --leases 0 leave it out
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = crate::rig::stock::waiting_parser())]
    pub waiting: u64,
    /// Text whose lines become records (default: the sources that cargo has downloaded)
    #[arg(long, value_name = "FILE")]
    pub input: Option<PathBuf>,
    /// Where freeze.json, freeze.txt and the plots go
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
    /// Leave data and logs of the nodes in place
    #[arg(long)]
    pub keep: bool,
}

impl FreezeArgs {
    fn is_limited_by_link(&self) -> bool {
        self.link.rtt.is_some() && self.link.link_rate <= self.bandwidth
    }

    /// What its data may take. A writer makes a partition many times its size, and each move leaves a copy for a while.
    fn room_bytes(&self) -> u64 {
        let all = self
            .sizes
            .iter()
            .fold(self.size.saturating_mul(32), |all, size| {
                all.saturating_add(*size)
            });
        all.saturating_mul(3).saturating_add(1 << 30)
    }

    /// B, in bytes/s.
    fn b(&self) -> u64 {
        match self.is_limited_by_link() {
            true => self.link.link_rate,
            false => self.bandwidth,
        }
    }
}

/// Why there are no figures.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    /// The nodes.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The disk in memory.
    #[error(transparent)]
    MemoryDisk(#[from] MemoryDiskError),
    /// The text.
    #[error(transparent)]
    Lines(#[from] LinesError),
    /// The load.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The partitions with and without jobs.
    #[error(transparent)]
    Jobs(#[from] crate::rig::RigError),
    /// The same steps without the product.
    #[error("cannot replay the bare steps: {0}; name another directory with --dir")]
    Bare(std::io::Error),
    /// A call to the cluster.
    #[error("{what}: {error}")]
    Call {
        /// What was tried.
        what: &'static str,
        /// The error.
        error: WireError,
    },
    /// A move did not end.
    #[error(
        "move {move_id} is still in phase '{phase}' after {after_s} s ({last_error}); --keep leaves the nodes' logs"
    )]
    Stuck {
        /// Which.
        move_id: u64,
        /// Where it stands.
        phase: String,
        /// Its last error.
        last_error: String,
        /// How long it was waited for.
        after_s: u64,
    },
    /// Acknowledged records do not arrive in the partition.
    #[error(
        "{acked} records were acknowledged and only {found} are in the partition; --keep leaves the nodes' logs"
    )]
    Missing {
        /// Acknowledged.
        acked: u64,
        /// In the partition.
        found: u64,
    },
    /// One node only.
    #[error("the cluster has {0} node(s); a move needs two that live")]
    TooFew(usize),
    /// No two nodes that both do not lead.
    #[error("--rtt needs --nodes 3 or more, for moves whose target does not lead")]
    TooFewForLink,
    /// The target was to be the leader.
    #[error("the leader has changed or is gone; --keep leaves the nodes' logs")]
    NoLeader,
    /// Ctrl-c.
    #[error("interrupted")]
    Interrupted,
    /// No text was named and none was found.
    #[error("cargo has left no sources to read; name a text file with --input")]
    NoText,
}

pub(crate) fn call<T>(what: &'static str, result: Result<T, WireError>) -> Result<T, FreezeError> {
    result.map_err(|error| FreezeError::Call { what, error })
}

/// Where cargo keeps the sources of dependencies.
fn cargo_sources() -> Option<PathBuf> {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cargo")))?;
    let mut found = std::fs::read_dir(home.join("registry/src")).ok()?;
    found.find_map(|entry| Some(entry.ok()?.path()).filter(|path| path.is_dir()))
}

/// The text of the records.
pub(crate) fn text_lines(named: Option<&PathBuf>) -> Result<Lines, FreezeError> {
    let input = named.cloned().or_else(cargo_sources);
    Ok(Lines::load(&input.ok_or(FreezeError::NoText)?)?)
}

/// Runs everything.
///
/// # Errors
/// [`FreezeError`].
pub async fn run(args: &FreezeArgs, stop: &Stop) -> Result<Outcome, FreezeError> {
    let lines = text_lines(args.input.as_ref())?;
    let count = usize::from(args.nodes);
    if args.link.rtt.is_some() && count < 3 {
        return Err(FreezeError::TooFewForLink);
    }
    let link = args.link.open(count)?;
    let link = link.as_ref();
    let mut disk = args.dir.clone();
    let _mounted = MemoryDisk::replace(&mut disk, args.in_memory, args.room_bytes())?;
    let machine = Machine::of(&disk);
    let own = if args.server.is_empty() {
        let narad = program(args.narad.as_ref());
        let mut cluster = Cluster::start_on(
            link.map(|link| link.network.clone()),
            &narad,
            &disk,
            count,
            &[],
        )?;
        cluster.keep = args.keep;
        Some(cluster)
    } else {
        None
    };
    let addresses = own
        .as_ref()
        .map_or_else(|| args.server.clone(), Cluster::servers);
    let servers = Rc::new(Servers::new(&addresses));
    let mover = Mover::new(servers, lines, stop.clone()).await?;
    // The bare steps are those of this machine's disk and loopback: of no meaning beside nodes elsewhere.
    let mut bare = match &own {
        Some(cluster) if link.is_none() => {
            Some(bare::Bare::new(cluster.dir()).map_err(FreezeError::Bare)?)
        }
        _ => None,
    };
    let before = call("looking at the throttle", mover.limit(None).await)?;
    let paused = call("looking at the controller", mover.paused(None).await)?;
    call("pausing the controller", mover.paused(Some(true)).await)?;
    let measured = async {
        call("lifting the throttle", mover.throttle(0).await)?;
        let jobs = jobs::measure(args, &mover, stop).await?;
        Ok::<_, FreezeError>((all(args, link, &mover, &mut bare).await?, jobs))
    }
    .await;
    call(
        "setting the controller back",
        mover.paused(Some(paused)).await,
    )?;
    call("setting the throttle back", mover.limit(Some(before)).await)?;
    let (mut points, jobs) = measured?;
    points.sort_by(|a, b| {
        (a.throttled, a.sibling, a.size)
            .cmp(&(b.throttled, b.sibling, b.size))
            .then(a.ratio.total_cmp(&b.ratio))
    });
    Ok(Outcome::new(args, link, machine, points, jobs))
}

/// The partitions that are moved at a given B.
fn at_bandwidth<'a>(args: &FreezeArgs, mover: &'a Mover, route: Route) -> Vec<Partition<'a>> {
    let new = |name: &str, at: usize, ratio: f64| {
        let topic = format!("freeze-{name}-{at}");
        Partition::new(mover, topic, args.size, ratio, args.b()).by(route)
    };
    let ratios = args.ratios.iter().enumerate();
    let mut all: Vec<_> = ratios.map(|(at, ratio)| new("ratio", at, *ratio)).collect();
    let steered = args.steered.iter().enumerate();
    all.extend(steered.map(|(at, ratio)| new("steered", at, *ratio).with_sibling()));
    if route == Route::Follower && args.ratios.contains(&0.0) {
        all.push(new("to-leader", 0, 0.0).by(Route::Leader));
    }
    all
}

async fn all(
    args: &FreezeArgs,
    link: Option<&Link>,
    mover: &Mover,
    bare: &mut Option<bare::Bare>,
) -> Result<Vec<Point>, FreezeError> {
    let mut points = Vec::new();
    let mut sizes: Vec<Partition<'_>> = args
        .sizes
        .iter()
        .enumerate()
        .map(|(at, size)| Partition::new(mover, format!("freeze-size-{at}"), *size, 0.0, 0))
        .collect();
    for round in 0..args.moves {
        eprintln!("freeze: sizes, round {} of {}", round + 1, args.moves);
        for partition in &mut sizes {
            partition.one_move().await?;
            // Its old copy is being given back to the disk, which is no part of either side.
            glommio::timer::sleep(REST).await;
            if let Some(bare) = bare {
                partition.bare(typical(bare).await.map_err(FreezeError::Bare)?);
            }
        }
    }
    for partition in sizes {
        points.push(partition.end().await?);
    }
    if !args.is_limited_by_link() {
        call("setting the throttle", mover.throttle(args.bandwidth).await)?;
    }
    let route = link.map_or(Route::Next, |_| Route::Follower);
    let mut ratios = at_bandwidth(args, mover, route);
    for round in 0..args.moves {
        eprintln!("freeze: W/B, round {} of {}", round + 1, args.moves);
        for partition in &mut ratios {
            partition.one_move().await?;
        }
    }
    for partition in ratios {
        points.push(partition.end().await?);
    }
    Ok(points)
}
