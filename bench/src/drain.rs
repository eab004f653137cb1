//! `narad-bench drain`: how fast many small partitions leave a node, and how fast topics are
//! created. `live.rs` has the drain of large partitions beside clients.
//!
//! Each size has a fresh cluster. Every partition's record is read back from its new owner.

mod live;

use crate::error::{RigError, call};
use crate::limits::PAIRS_MIN;
use crate::link::{Link, LinkArgs, default_with_rtt};
use crate::report::bars::{Bar, BarReport, Bound};
use crate::report::machine::Machine;
use crate::report::{MoveFigures, render, table};
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::callers::ProduceCaller;
use crate::rig::drive;
use crate::rig::memory::MemoryDisk;
use crate::rig::rounds::{Rounds, ratios};
use crate::stop::Stop;
use crate::units::parse_bytes;
use futures::{StreamExt, TryStreamExt, stream};
use narad_core::defaults::{ALL_PARTITIONS_MAX, PARTITIONS_MAX, TOPICS_MAX};
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_wire::client::calls::ReplayRequest;
use narad_wire::client::{Client, MoveView, Record, Settings};
use serde_json::{Value, json};
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

const RECORD_BYTES: usize = 4 << 10;
/// Of a disk in memory, for a partition and its copy.
const PARTITION_ROOM_BYTES: u64 = 256 << 10;
/// Calls at once while partitions are filled and read back.
const AT_ONCE: usize = 32;
/// The node that is drained, and how many take its partitions: the fewest with which it may leave.
const DRAINED: &str = "b1";
const RECEIVERS: u32 = 3;
/// Calls a second to another topic, whose times are told.
const BESIDE_RATE: f64 = 100.0;
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A drain that moves nothing for so long has failed.
const STUCK_AFTER: Duration = Duration::from_secs(120);
/// 10,000 partitions in three minutes, 1,000 topics in five seconds.
const PARTITION_MAX_MS: f64 = 18.0;
const TOPIC_MAX_MS: f64 = 5.0;
/// How much more one of many may cost than one of few.
const GROWTH_MAX: f64 = 1.5;
/// Bounds over a link, in trips: until so many partitions have moved, and of the median freeze in
/// any drain.
const JUDGED_PARTITIONS: u32 = 200;
const DRAIN_TRIPS_MAX: f64 = 95.0;
const FREEZE_TRIPS_MAX: f64 = 3.5;
/// Over a link a drain is short, and a look takes a trip or two by itself.
const LOOK_OVER_LINK_EVERY: Duration = Duration::from_millis(10);

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
#[command(
    mut_arg("partitions", default_with_rtt(Some("200"))),
    mut_arg("topics", |arg| default_with_rtt(None)(arg).conflicts_with("rtt")),
    group(clap::ArgGroup::new("repeated").args(["rtt", "live"])),
    after_help = "With --rtt, the default is --partitions 200, and no creation of topics is timed."
)]
pub struct DrainArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    #[command(flatten)]
    #[allow(missing_docs)]
    pub link: LinkArgs,
    /// Use a disk in memory, mounted below --dir: needs root, mkfs.ext4, and 3 GiB or more in
    /// /dev/shm
    #[arg(long, conflicts_with = "keep")]
    pub in_memory: bool,
    /// Instead, drain so many bytes with TLS and producers on every node, in turns with the
    /// adaptive throttle and without one
    #[arg(long, value_parser = parse_bytes, value_name = "SIZE", conflicts_with_all = ["partitions", "per_topic", "topics"])]
    pub live: Option<u64>,
    /// Drains of each kind, with --rtt or --live
    #[arg(long, requires = "repeated", default_value_t = 9, value_name = "N")]
    pub rounds: u32,
    /// Partitions of 4 KiB on the node that is drained, for each run
    #[arg(long, default_value = "1000,10000", value_delimiter = ',', num_args = 0.., value_name = "N,…", value_parser = clap::value_parser!(u32).range(1..=ALL_PARTITIONS_MAX as i64 - 4))]
    pub partitions: Vec<u32>,
    /// Partitions of one of their topics
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(PARTITIONS_MAX)))]
    pub per_topic: u32,
    /// Topics that are created one after the other, for each run
    #[arg(long, default_value = "100,1000,10000", value_delimiter = ',', num_args = 0.., value_name = "N,…", value_parser = clap::value_parser!(u32).range(1..=TOPICS_MAX as i64))]
    pub topics: Vec<u32>,
    /// An earlier program, from the last release on, which drains the first number of partitions,
    /// or the bytes of --live, in turns with ours
    #[arg(long, value_name = "PATH")]
    pub baseline: Option<std::path::PathBuf>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

impl DrainArgs {
    fn baseline_cluster(&self) -> ClusterArgs {
        ClusterArgs {
            narad: self.baseline.clone(),
            ..self.cluster.clone()
        }
    }

    /// What the data and its copy may take.
    fn room_bytes(&self) -> u64 {
        let partitions = self.partitions.iter().copied().max().unwrap_or(0);
        match self.live {
            Some(bytes) => bytes.saturating_mul(2).saturating_add(4 << 30),
            None => u64::from(partitions) * PARTITION_ROOM_BYTES + (1 << 30),
        }
    }
}

/// Runs everything.
///
/// # Errors
/// [`RigError`], also when a record is lost.
pub async fn run(args: &DrainArgs, stop: &Stop) -> Result<BarReport, RigError> {
    let link = args.link.open(1 + RECEIVERS as usize)?;

    let mut args = args.clone();
    let room_bytes = args.room_bytes();
    let _mounted = MemoryDisk::replace(&mut args.cluster.dir, args.in_memory, room_bytes)?;
    let args = &args;
    let machine = Machine::of(&args.cluster.dir);
    if let Some(bytes) = args.live {
        return live::run(args, bytes, machine, stop).await;
    }
    if let Some(link) = link {
        return over_link(args, &link, machine, stop).await;
    }

    let mut drains = Vec::new();
    let mut created = Vec::new();
    for &count in &args.partitions {
        drains.push(once(None, &args.cluster, count, args.per_topic, stop).await?);
    }
    for &count in &args.topics {
        let cluster = Measured::start(&args.cluster, RECEIVERS as usize).await?;
        let began = Instant::now();
        create(cluster.client(), count, 1, stop).await?;
        created.push((count, began.elapsed().as_secs_f64()));
    }

    let mut all = bars(
        "partitions drained",
        drains
            .iter()
            .map(|drain| (drain.partitions, drain.seconds))
            .collect(),
        PARTITION_MAX_MS,
    );
    all.extend(drains.iter().map(|drain| {
        Bar::single(
            format!(
                "others' p99 while {} partitions drain / before",
                drain.partitions
            ),
            "ratio",
            drain.p99_beside_ms / drain.p99_before_ms,
            Bound::None,
        )
    }));
    if args.baseline.is_some() {
        all.push(against_baseline(None, args, stop).await?);
    }
    all.extend(bars("topics created", created.clone(), TOPIC_MAX_MS));

    Ok(BarReport {
        command: "drain",
        machine,
        bars: all,
        figures: json!({"drains": drains, "topics_and_seconds": created}),
    })
}

async fn over_link(
    args: &DrainArgs,
    link: &Link,
    machine: Machine,
    stop: &Stop,
) -> Result<BarReport, RigError> {
    let mut bars = Vec::new();
    let mut drains = Vec::new();
    for &count in &args.partitions {
        let mut rounds = Vec::new();
        for _ in 0..args.rounds {
            rounds.push(once(Some(link), &args.cluster, count, args.per_topic, stop).await?);
        }

        let times = |ms: fn(&Drained) -> f64| rounds.iter().map(ms).collect::<Vec<_>>();
        let name = format!("{count} partitions: until the last has moved");
        let most = (count == JUDGED_PARTITIONS).then_some(DRAIN_TRIPS_MAX);
        bars.extend(link.timed(&name, &times(|drain| drain.moved_ms), most));
        let name = format!("{count} partitions: until the node has left");
        bars.extend(link.timed(&name, &times(|drain| drain.seconds * 1e3), None));
        let name = format!("{count} partitions: median freeze");
        bars.extend(link.timed(
            &name,
            &times(|drain| drain.freeze_ms),
            Some(FREEZE_TRIPS_MAX),
        ));
        drains.extend(rounds);
    }

    if args.baseline.is_some() {
        bars.push(against_baseline(Some(link), args, stop).await?);
    }

    let mut report = BarReport {
        command: "drain",
        machine,
        bars,
        figures: json!({ "drains": drains }),
    };
    link.describe(&mut report);
    Ok(report)
}

async fn against_baseline(
    link: Option<&Link>,
    args: &DrainArgs,
    stop: &Stop,
) -> Result<Bar, RigError> {
    let Some(&count) = args.partitions.first() else {
        return Err(RigError::Failed(
            "--baseline needs a number of --partitions".into(),
        ));
    };
    let baseline = args.baseline_cluster();
    let seconds = Rounds::cold(PAIRS_MIN).of_two("against the baseline", async |side| {
        let cluster = [&args.cluster, &baseline][side];
        Ok(once(link, cluster, count, args.per_topic, stop)
            .await?
            .seconds)
    });
    let [ours, theirs] = &seconds.await?;
    let name = "partitions drained a second / at the baseline";
    Ok(Bar::paired(name, &ratios(theirs, ours), Bound::None))
}

fn bars(label: &str, runs: Vec<(u32, f64)>, each_max_ms: f64) -> Vec<Bar> {
    let times = runs.iter().map(|&(count, seconds)| {
        Bar::single(
            format!("{count} {label}"),
            "s",
            seconds,
            Bound::AtMost(f64::from(count) * each_max_ms / 1e3),
        )
    });
    let seconds_each = |(count, seconds): (u32, f64)| seconds / f64::from(count);
    let growth = runs.windows(2).map(|two| {
        Bar::single(
            format!("{label}: one of {} / one of {}", two[1].0, two[0].0),
            "ratio",
            seconds_each(two[1]) / seconds_each(two[0]),
            Bound::AtMost(GROWTH_MAX),
        )
    });
    times.chain(growth).collect()
}

/// For people.
pub fn text(report: &BarReport) -> String {
    let Some(drains) = report.figures["drains"].as_array() else {
        return report.text();
    };

    let fields = ["partitions", "seconds", "p99_before_ms", "p99_beside_ms"];
    let mut rows = table(&[
        ">partitions",
        ">seconds",
        ">others' p99 before, ms",
        ">meanwhile",
    ]);
    for drain in drains {
        rows.add_row(fields.map(|field| Value::to_string(&drain[field])));
    }
    format!("{}\n\n{}", render(&rows), report.text())
}

/// What one drain came to.
#[derive(serde::Serialize)]
pub(crate) struct Drained {
    partitions: u32,
    pub(crate) seconds: f64,
    /// Until the node owned nothing.
    moved_ms: f64,
    /// The median of the moves that the nodes still remember.
    freeze_ms: f64,
    p99_before_ms: f64,
    p99_beside_ms: f64,
}

/// Topic, partition and record of the partition of this number.
fn nth(number: u32, per_topic: u32) -> (String, PartitionIndex, Vec<u8>) {
    (
        format!("drain-{}", number / per_topic),
        PartitionIndex(number % per_topic),
        number.to_le_bytes().repeat(RECORD_BYTES / 4),
    )
}

async fn create(
    client: &Client,
    partitions: u32,
    per_topic: u32,
    stop: &Stop,
) -> Result<(), RigError> {
    for first in (0..partitions).step_by(per_topic as usize) {
        stop.check()?;
        call(
            "creating a topic",
            client
                .create_topic(
                    &nth(first, per_topic).0,
                    per_topic.min(partitions - first),
                    None,
                    &Settings::default(),
                )
                .await,
        )?;
    }
    Ok(())
}

async fn each(
    partitions: u32,
    stop: &Stop,
    work: impl AsyncFn(u32) -> Result<(), RigError>,
) -> Result<(), RigError> {
    stream::iter(0..partitions)
        .map(|number| stop.check().map(|()| number))
        .try_for_each_concurrent(AT_ONCE, |number| work(number))
        .await
}

async fn fill(
    client: &Client,
    partitions: u32,
    per_topic: u32,
    stop: &Stop,
) -> Result<(), RigError> {
    call(
        "pausing the controller",
        client.pause_rebalance(Some(true)).await,
    )?;
    create(client, partitions, per_topic, stop).await?;
    each(partitions, stop, async |number| {
        let (topic, partition, value) = nth(number, per_topic);
        let results = call(
            "producing",
            client
                .produce_once(&topic, &[Record::new(value)], Some(partition))
                .await,
        )?;
        results
            .into_iter()
            .try_for_each(|result| call("producing", result.map(drop).map_err(Into::into)))
    })
    .await
}

/// Fills one node, lets others join, and times its decommission until it is no member.
pub(crate) async fn once(
    link: Option<&Link>,
    args: &ClusterArgs,
    partitions: u32,
    per_topic: u32,
    stop: &Stop,
) -> Result<Drained, RigError> {
    eprintln!("drain: filling {partitions} partitions");
    let mut cluster = Measured::start_on(link, args, 1, &[]).await?;
    fill(cluster.client(), partitions, per_topic, stop).await?;
    for _ in 0..RECEIVERS {
        cluster.grow()?;
    }
    cluster.fresh("beside", RECEIVERS).await?;

    let staying = &cluster.servers()[1..];
    let client = Client::new(staying.to_vec());
    let beside = Rc::new(call(
        "connecting",
        ProduceCaller::connect(staying, staying.len(), "beside", (1, 1 << 10)).await,
    )?);

    let cpu = cluster.cpu();
    drive::closed(&beside, staying.len(), drive::Until::Calls(30), cpu, stop).await?;
    let before = drive::open(
        &beside,
        staying.len(),
        BESIDE_RATE,
        Duration::from_secs(3),
        cpu,
        stop,
    )
    .await?;

    eprintln!("drain: draining");
    let over = Cell::new(false);
    let (took, meanwhile) = futures::join!(
        async {
            let look_every = link.map_or(LOOK_EVERY, |_| LOOK_OVER_LINK_EVERY);
            let took = decommission(&client, look_every, stop).await;
            over.set(true);
            took
        },
        drive::open_while(
            &beside,
            staying.len(),
            BESIDE_RATE,
            |_| !over.get(),
            cpu,
            stop
        )
    );

    let (moved, left) = took?;
    let seconds = left.as_millis() as f64 / 1e3;
    let finished = call("asking for the moves", client.moves().await)?.finished;

    eprintln!("drain: {seconds} s; reading back");
    each(partitions, stop, async |number| {
        let (topic, partition, value) = nth(number, per_topic);
        read_back(&client, &topic, partition, &value).await
    })
    .await?;
    Ok(Drained {
        partitions,
        seconds,
        moved_ms: moved.as_millis() as f64,
        freeze_ms: median_freeze_ms(&finished),
        p99_before_ms: before.us(0.99) as f64 / 1e3,
        p99_beside_ms: meanwhile?.us(0.99) as f64 / 1e3,
    })
}

/// No number if there is no freeze, which misses its bar.
fn median_freeze_ms(finished: &[MoveView]) -> f64 {
    let freezes = MoveFigures::of(finished).freeze_us;
    match freezes.count {
        0 => f64::NAN,
        _ => freezes.p50 as f64 / 1e3,
    }
}

/// The times until the node owns nothing, and until it is no member.
async fn decommission(
    client: &Client,
    look_every: Duration,
    stop: &Stop,
) -> Result<(Duration, Duration), RigError> {
    let began = Instant::now();
    call(
        "ordering the drain",
        client.decommission(DRAINED, false, false).await,
    )?;
    call(
        "resuming the controller",
        client.pause_rebalance(Some(false)).await,
    )?;

    let mut progress = (u32::MAX, began);
    while !stop.wanted() {
        let members = call("asking for the members", client.members().await)?.members;
        let Some(member) = members.iter().find(|member| member.id == DRAINED) else {
            let left = began.elapsed();
            return Ok((
                if progress.0 == 0 {
                    progress.1 - began
                } else {
                    left
                },
                left,
            ));
        };

        if member.owned != progress.0 {
            progress = (member.owned, Instant::now());
        }
        if progress.1.elapsed() > STUCK_AFTER {
            return Err(RigError::Failed(format!(
                "the drain stands at {} partitions; --keep leaves the nodes' logs",
                member.owned
            )));
        }

        // Each look counts all partitions.
        glommio::timer::sleep(look_every * (1 + member.owned / 500).min(8)).await;
    }
    Err(RigError::Stopped)
}

async fn read_back(
    client: &Client,
    topic: &str,
    partition: PartitionIndex,
    value: &[u8],
) -> Result<(), RigError> {
    let ask = ReplayRequest {
        partition,
        from: Offset(0),
        from_time: WallMs(0),
        to: Offset(1),
        max_records: 1,
        max_bytes: 1 << 20,
    };
    let batch = call("reading back", client.replay_once(topic, ask).await)?;
    if batch
        .records
        .first()
        .is_some_and(|stored| stored.record.value == value)
    {
        return Ok(());
    }
    Err(RigError::Failed(format!(
        "the record of {topic}/{partition} is lost; --keep leaves the nodes' data"
    )))
}
