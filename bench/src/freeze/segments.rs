//! The freeze of a busy partition against the number of its segments.
//!
//! Tiny segments stand for full ones. No setting makes a node write those, so they are added while
//! the nodes are stopped. Each move has a new cluster, since the writer doubles its partition.

use super::point::Point;
use super::{FreezeArgs, Partition};
use crate::error::{RigError, call};
use crate::lines::Lines;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::moves::Mover;
use crate::rig::place::temp_dir_in;
use crate::stop::Stop;
use narad_storage::{Log, Options, layout};
use narad_wire::client::{Client, Record};
use std::path::Path;

const TOPIC: &str = "freeze-segments";
const RATIO: f64 = 0.5;
/// One such record fills the smallest segment.
const RECORD_BYTES: usize = 8 << 10;

/// One point for each of `--segments`, whose default does not apply with `--server` or `--rtt`.
pub(super) async fn measure(
    args: &FreezeArgs,
    place: &ClusterArgs,
    lines: &Lines,
    stop: &Stop,
) -> Result<Vec<Point>, RigError> {
    let counts = args
        .segments
        .iter()
        .filter(|_| args.server.is_empty() && args.link.rtt.is_none());
    let mut points = Vec::from_iter(counts.map(|count| Point {
        segments: *count,
        ..Point::new(args.size, RATIO, args.bandwidth)
    }));

    for _ in 0..args.moves {
        for point in std::mem::take(&mut points) {
            let mut dir = temp_dir_in(&place.dir)?;
            dir.disable_cleanup(place.keep);
            let place = ClusterArgs {
                dir: dir.path().to_owned(),
                ..place.clone()
            };
            let cluster = start(&place, args.nodes.into(), point.segments, stop).await?;

            let mover = Mover::new(cluster.servers(), stop).await?;
            mover.take_over().await?;
            mover.throttle(Some((args.bandwidth, false))).await?;

            let mut partition = Partition::of_point(&mover, lines, TOPIC.into(), point);
            partition.one_move().await?;
            points.push(partition.end().await?);
        }
    }
    Ok(points)
}

/// Starts a cluster whose only partition has so many segments, besides that of its first record.
async fn start(
    place: &ClusterArgs,
    nodes: usize,
    segments: u32,
    stop: &Stop,
) -> Result<Measured, RigError> {
    let mut cluster = Measured::start(place, nodes).await?;
    cluster.fresh(TOPIC, 1).await?;

    // The log exists from its first record on.
    let mover = Mover::new(cluster.servers(), stop).await?;
    let (owner, _) = mover.owner(TOPIC).await?;
    let client = Client::new(Vec::from_iter(mover.addr(&owner).map(String::from)));
    let first = [Record::new(Vec::new())];
    call("producing", client.produce_once(TOPIC, &first, None).await)?;

    let mut logs = 0;
    for dir in cluster.own().stop_all()? {
        logs += add_segments(&dir, segments, stop).await?;
    }
    if logs != 1 {
        let why = "the first record has made no log; --keep leaves the nodes' data";
        return Err(RigError::Failed(why.into()));
    }

    cluster.own().start_from(0)?;
    Ok(cluster)
}

/// Adds segments to the logs in a data directory, and returns how many logs those are.
async fn add_segments(dir: &Path, segments: u32, stop: &Stop) -> Result<usize, RigError> {
    let tiny = Options {
        segment_bytes: 0,
        extent_bytes: 0,
        ..Options::default()
    };
    let copies = layout::scan(dir).await?.copies;

    for found in &copies {
        let (log, _) = Log::open(dir, found.copy, &tiny).await?;
        for _ in 0..segments {
            stop.check()?;
            let record = narad_storage::Record::new(vec![b'x'; RECORD_BYTES]);
            log.append(vec![record], None).await?;
        }

        // The consumer would otherwise fall behind the writer before the move.
        log.set_frontier(log.hwm());
        log.close().await?;
    }
    Ok(copies.len())
}
