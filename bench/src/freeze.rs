//! `narad-bench freeze`: how long a moving partition takes no appends, against W/B and size, and
//! how long its clients wait.
//!
//! Invariants: what is compared was measured in rounds, in one run; a move is ordered and
//! waited for through the client interface; every acknowledged record is looked up afterwards, by
//! content; the nodes are ended and their data is removed, whatever happens.

mod bare;
mod bars;
mod jobs;
mod outcome;
mod partition;
mod pauses;
mod point;
mod segments;

pub use outcome::Outcome;
pub use point::Point;

use crate::error::{RigError, cannot};
use crate::lines::Lines;
use crate::link::{Link, LinkArgs, default_with_rtt};
use crate::report::machine::Machine;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::loan::{self, SUFFIX};
use crate::rig::memory::MemoryDisk;
use crate::rig::moves::{Mover, Route};
use crate::rig::running;
use crate::stop::Stop;
use crate::units::parse_bytes;
use narad_cli::{GlobalArgs, LoginArgs, stderr_line};
pub(crate) use partition::Partition;
use pauses::{Case, Size};
use std::path::PathBuf;
use std::time::Duration;

/// After a move, until the next one.
const REST: Duration = Duration::from_secs(1);
/// Before each replay of the bare steps: a freeze comes once, after a while of other work, when the
/// clock that the file system keeps has gone on and nothing of it is in the caches. One replay
/// right behind another would be spared the inodes' writes and half of the time.
const REPLAY_REST: Duration = Duration::from_millis(200);
/// Replays of the bare steps of which the median stands beside a move: one that something disturbs
/// says nothing.
const REPLAYS: usize = 5;

/// What the bare steps take here and now.
async fn typical(bare: &mut bare::Bare) -> std::io::Result<Duration> {
    let mut took = [Duration::ZERO; REPLAYS];
    for time in &mut took {
        glommio::timer::sleep(REPLAY_REST).await;
        *time = bare.replay()?;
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
    after_help = "With --rtt, the defaults are --ratios 0,0.5,0.9 --sizes 4KiB --leases 0 --waiting 0, and nothing is steered. \
                  With --rtt or --server, --cases are left out."
)]
pub struct FreezeArgs {
    /// The narad program (default: the one beside this program)
    #[arg(long, value_name = "PATH")]
    pub narad: Option<PathBuf>,
    /// Where data goes; a directory on a real disk
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    pub dir: PathBuf,
    /// Use a disk in memory, mounted below --dir: needs root, mkfs.ext4, and 3 GiB or more in
    /// /dev/shm
    #[arg(long, conflicts_with_all = ["keep", "server"])]
    pub in_memory: bool,
    /// Nodes of the cluster
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u8).range(2..=9))]
    pub nodes: u8,
    /// A cluster that runs already, instead of one of its own: its addresses. Its throttle is set,
    /// and its rebalancing paused, until the run ends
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
    /// B of these, set with the product's throttle; low enough that the writer does not change it.
    /// A --link-rate that is no higher takes its place, without a throttle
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
    /// Segments of further partitions, which are moved in turns at W/B 0.5, on loopback
    #[arg(long, default_value = "16,2000", value_delimiter = ',', num_args = 0.., value_name = "N,…", conflicts_with_all = ["server", "rtt"], value_parser = clap::value_parser!(u32).range(1..=60_000))]
    pub segments: Vec<u32>,
    /// Leases of a further partition, which is moved in turns with one that has no jobs
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u32).range(..=64_000))]
    pub leases: u32,
    /// Records that wait for a retry in that partition; 0 and --leases 0 leave it out
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = crate::rig::stock::waiting_parser())]
    pub waiting: u64,
    /// Further partitions, whose moves a producer and a worker time, in turns and on three nodes
    /// of their own; without a value, none
    #[arg(long, default_value = "plain,ids,until-done,ordered,ordered-ids,scheduled-keys,replacing,fair", value_delimiter = ',', num_args = 0.., value_name = "CASE,…", conflicts_with_all = ["server", "rtt"])]
    pub cases: Vec<Case>,
    /// The jobs in each of those partitions, and their size
    #[arg(long, default_value = "10000x50kB,1000000x16", value_delimiter = ',', value_name = "NxSIZE,…", conflicts_with_all = ["server", "rtt"])]
    pub case_sizes: Vec<Size>,
    /// Another narad program: measure --cases with it too, in turns
    #[arg(long, value_name = "PATH", conflicts_with_all = ["server", "rtt"])]
    pub baseline: Option<PathBuf>,
    /// Measure nothing but --cases
    #[arg(long, value_parser = ["cases"], conflicts_with_all = ["server", "rtt", "nodes", "ratios", "steered", "size", "bandwidth", "sizes", "segments", "leases", "waiting", "input"])]
    pub only: Option<String>,
    /// Text whose lines become records (default: random text)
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
    /// How to log in to --server
    #[command(flatten)]
    pub login: LoginArgs,
}

impl FreezeArgs {
    fn is_limited_by_link(&self) -> bool {
        self.link.rtt.is_some() && self.link.link_rate <= self.bandwidth
    }

    /// The sizes at which `--cases` are measured. They need nodes of their own, on loopback.
    fn pause_sizes(&self) -> &[Size] {
        match self.cases.is_empty() || !self.server.is_empty() || self.link.rtt.is_some() {
            true => &[],
            false => &self.case_sizes,
        }
    }

    /// What its data may take. A writer makes a partition many times its size, and each move leaves
    /// a copy for a while.
    fn room_bytes(&self) -> u64 {
        let all = self
            .sizes
            .iter()
            .fold(self.size.saturating_mul(32), |all, size| {
                all.saturating_add(*size)
            });
        let points_bytes = match self.only {
            Some(_) => 0,
            None => all.saturating_mul(3),
        };

        // The cases of one size are gone before the next size, and before the points.
        let largest = self.pause_sizes().iter().map(|size| size.log_bytes()).max();
        let copies = (self.cases.len() as u64 + 1) * (1 + u64::from(self.baseline.is_some()));
        let cases_bytes = largest.unwrap_or(0).saturating_mul(copies);
        points_bytes.max(cases_bytes).saturating_add(1 << 30)
    }

    /// B, in bytes/s.
    fn b(&self) -> u64 {
        match self.is_limited_by_link() {
            true => self.link.link_rate,
            false => self.bandwidth,
        }
    }
}

fn cannot_replay(error: std::io::Error) -> RigError {
    cannot("replay the bare steps", "name another directory with --dir")(error)
}

/// The text of the records.
pub(crate) fn text_lines(named: Option<&PathBuf>) -> Result<Lines, RigError> {
    named.map_or_else(|| Ok(Lines::random()), |path| Lines::load(path))
}

/// Runs everything.
pub async fn run(args: &FreezeArgs, stop: &Stop) -> Result<Outcome, RigError> {
    let count = usize::from(args.nodes);
    if args.cases.is_empty() && (args.only.is_some() || args.baseline.is_some()) {
        let why = "--only and --baseline need at least one of --cases";
        return Err(RigError::Failed(why.into()));
    }
    if args.link.rtt.is_some() && count < 3 {
        let why = "--rtt needs --nodes 3 or more, for moves whose target does not lead";
        return Err(RigError::Failed(why.into()));
    }

    let link = args.link.open(count)?;
    let link = link.as_ref();
    let mut disk = args.dir.clone();
    let _mounted = MemoryDisk::replace(&mut disk, args.in_memory, args.room_bytes())?;
    let machine = Machine::of(&disk);

    let place = ClusterArgs {
        narad: args.narad.clone(),
        dir: disk,
        keep: args.keep,
    };
    if args.only.is_some() {
        let pauses = pauses::measure(args, &place, stop).await?;
        return Ok(Outcome::new(args, link, machine, Vec::new(), None, pauses));
    }

    let lines = text_lines(args.input.as_ref())?;
    let pauses = pauses::measure(args, &place, stop).await?;
    let by_segments = segments::measure(args, &place, &lines, stop).await?;
    let (mut points, jobs) = match args.server.is_empty() {
        true => on_own_cluster(args, link, &place, &lines, stop).await?,
        false => on_running_cluster(args, &lines, stop).await?,
    };
    points.sort_by(|a, b| {
        (a.throttled, a.sibling, a.size)
            .cmp(&(b.throttled, b.sibling, b.size))
            .then(a.ratio.total_cmp(&b.ratio))
    });
    points.extend(by_segments);
    Ok(Outcome::new(args, link, machine, points, jobs, pauses))
}

type Measurements = (Vec<Point>, Option<jobs::Compared>);

async fn on_own_cluster(
    args: &FreezeArgs,
    link: Option<&Link>,
    place: &ClusterArgs,
    lines: &Lines,
    stop: &Stop,
) -> Result<Measurements, RigError> {
    let cluster = Measured::start_on(link, place, args.nodes.into(), &[]).await?;
    let mover = Mover::new(cluster.servers(), stop).await?;
    mover.take_over().await?;

    // The bare steps are those of this machine's disk and loopback: of no meaning beside a link.
    let bare = link.is_none().then(|| bare::Bare::new(cluster.dir()));
    let bare = bare.transpose().map_err(cannot_replay)?;

    let jobs = jobs::measure(args, &mover, stop).await?;
    let mut points = by_size(args, &mover, lines, bare).await?;

    if !args.is_limited_by_link() {
        mover.throttle(Some((args.bandwidth, false))).await?;
    }
    let route = link.map_or(Route::Next, |_| Route::Follower);
    points.extend(by_ratio(args, &mover, lines, route).await?);
    Ok((points, jobs))
}

async fn on_running_cluster(
    args: &FreezeArgs,
    lines: &Lines,
    stop: &Stop,
) -> Result<Measurements, RigError> {
    let global = GlobalArgs {
        server: args.server.clone(),
        json: false,
        timeout: None,
        login: args.login.clone(),
    };
    let mover = running::connect(&global, stop).await?;
    loan::recover(mover.servers.next()).await?;

    let measuring = loan::borrow(&mover, async |loan| {
        let jobs = jobs::measure(args, &mover, stop).await?;
        let mut points = by_size(args, &mover, lines, None).await?;

        loan.throttle(args.bandwidth).await?;
        points.extend(by_ratio(args, &mover, lines, Route::Next).await?);
        Ok((points, jobs))
    });
    measuring.await
}

/// The partitions that are moved at a given B.
fn at_bandwidth<'a>(
    args: &FreezeArgs,
    mover: &'a Mover,
    lines: &'a Lines,
    route: Route,
) -> Vec<Partition<'a>> {
    let new = |name: &str, at: usize, ratio: f64| {
        let topic = format!("freeze-{name}-{at}{SUFFIX}");
        Partition::new(mover, lines, topic, args.size, ratio, args.b()).by(route)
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

async fn by_size(
    args: &FreezeArgs,
    mover: &Mover,
    lines: &Lines,
    mut bare: Option<bare::Bare>,
) -> Result<Vec<Point>, RigError> {
    let mut points = Vec::new();
    let mut sizes: Vec<Partition<'_>> = args
        .sizes
        .iter()
        .enumerate()
        .map(|(at, size)| {
            Partition::new(
                mover,
                lines,
                format!("freeze-size-{at}{SUFFIX}"),
                *size,
                0.0,
                0,
            )
        })
        .collect();
    for round in 0..args.moves {
        stderr_line!("freeze: sizes, round {} of {}", round + 1, args.moves);
        for partition in &mut sizes {
            partition.one_move().await?;
            // Its old copy is being given back to the disk, which is no part of either side.
            glommio::timer::sleep(REST).await;
            if let Some(bare) = &mut bare {
                partition.bare(typical(bare).await.map_err(cannot_replay)?);
            }
        }
    }
    for partition in sizes {
        points.push(partition.end().await?);
    }
    Ok(points)
}

async fn by_ratio(
    args: &FreezeArgs,
    mover: &Mover,
    lines: &Lines,
    route: Route,
) -> Result<Vec<Point>, RigError> {
    let mut points = Vec::new();
    let mut ratios = at_bandwidth(args, mover, lines, route);
    for round in 0..args.moves {
        stderr_line!("freeze: W/B, round {} of {}", round + 1, args.moves);
        for partition in &mut ratios {
            partition.one_move().await?;
        }
    }
    for partition in ratios {
        points.push(partition.end().await?);
    }
    Ok(points)
}
