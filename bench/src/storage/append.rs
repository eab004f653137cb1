//! Appends: bandwidth of batches, time of one small durable append, and how many share a sync.
//!
//! Invariants: an append counts when it is durable; the raw loop writes as many bytes in as many
//! requests, and syncs as often. As the raw loop's bytes, batches are made before the clock runs;
//! making them, the one copy and the checksum that a node pays when it takes records out of a
//! message, is measured as a figure of its own.

use super::Figures;
use super::place::{Place, records};
use super::sample::{Sample, Watch, shares, sides};
use crate::error::RigError;
use crate::report::bars::{Bar, Bound, Pairs, median};
use crate::rig::disk::{self, Space};
use crate::rig::ring::{Aligned, Ring};
use crate::rig::rounds::{Rounds, each, ratios};
use futures::future::try_join_all;
use narad_storage::{AppendError, Batch, Log, Options, Record};
use serde_json::json;
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Bytes of a record.
pub(super) const RECORD_BYTES: usize = 1024;
/// What runs behind an append (zeros, the list) ends before the other side's turn.
const REST: Duration = Duration::from_millis(25);
/// Appends of one round of the latency.
const SINGLE_APPENDS: usize = 40;
/// Space of the raw loop for small writes; it goes round in it.
const SINGLE_SPACE_BYTES: u64 = 64 << 20;
/// Appenders that wait together.
const APPENDERS: usize = 64;
/// Appends of each in one round.
const APPENDS_EACH: usize = 20;

/// A bandwidth that is measured.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// Its name.
    pub(super) name: &'static str,
    /// Bytes of a batch.
    pub(super) batch: usize,
    /// Batches that wait together.
    pub(super) depth: usize,
    /// Bytes of one round.
    pub(super) round_bytes: usize,
}

/// 64 KiB and 1 MiB batches, one at a time: each is one write and one sync for the raw loop.
pub(super) const BARS: [Shape; 2] = [
    Shape {
        name: "append 64 KiB",
        batch: 64 << 10,
        depth: 1,
        round_bytes: 2 << 20,
    },
    Shape {
        name: "append 1 MiB",
        batch: 1 << 20,
        depth: 1,
        round_bytes: 16 << 20,
    },
];

/// The same, four at a time: the raw loop writes four at once and syncs once. For comparison only.
pub(super) const FIGURES: [Shape; 2] = [
    Shape {
        name: "append 64 KiB x 4",
        batch: 64 << 10,
        depth: 4,
        round_bytes: 8 << 20,
    },
    Shape {
        name: "append 1 MiB x 4",
        batch: 1 << 20,
        depth: 4,
        round_bytes: 32 << 20,
    },
];

/// Least share of the raw loop's bandwidth, for batches of 1 MiB.
const LARGE_BANDWIDTH: Bound = Bound::AtLeast(0.9);
/// Most times of the raw loop's time for one block.
const LATENCY: Bound = Bound::AtMost(1.3);
/// Least appends that share a sync.
const SHARED: Bound = Bound::AtLeast(16.0);

/// Bandwidth of one shape.
pub(super) async fn bandwidth(
    place: &Place,
    shape: &Shape,
    pairs: usize,
    figures: &mut Figures,
) -> Result<Bar, RigError> {
    let log = place.log(&Options::default()).await?;
    let path = place.dir().join("raw");
    let len = (pairs + 1) * shape.round_bytes;
    let file = disk::create(&path, Space::Preallocated, len as u64)?;
    let mut ring = Ring::new()?;
    let buffers: Vec<_> = (0..shape.depth)
        .map(|_| Aligned::huge(shape.batch))
        .collect();
    let mut positions = (0..).step_by(shape.batch);

    let mut seed = 0;
    let before = log.stats();
    let raw = async || {
        let watch = Watch::start();
        for _ in 0..shape.round_bytes / (shape.batch * shape.depth) {
            let pieces = buffers.iter().zip(&mut positions);
            ring.write(pieces.map(|(buffer, at)| (&file, &**buffer, at)))?;
            ring.sync([&file])?;
        }
        Ok(watch.stop(shape.round_bytes as u64))
    };

    let append = async || {
        seed += 1;
        append_all(log.clone(), *shape, seed).await
    };
    let (raw, ours) = Rounds::warm(pairs).of_pair(shape.name, raw, append).await?;

    let stats = log.stats();
    let with_making = |(log, making): &(Sample, Sample)| Sample {
        seconds: log.seconds + making.seconds,
        ..*log
    };
    let with_making: Vec<_> = ours.iter().map(with_making).collect();
    let (ours, making): (Vec<_>, Vec<_>) = ours.into_iter().unzip();

    let name = format!("{}, preallocated", shape.name);
    figures.insert(
        name.clone(),
        json!({
            "sides": sides(&ours, &raw),
            "bandwidth": Pairs::of(&shares(&ours, &raw)),
            "making_mib_s": median(&each(&making, Sample::mib_per_s)),
            "making_cpu_s_gib": median(&each(&making, Sample::cpu_s_per_gib)),
            "bandwidth_with_making_batches": Pairs::of(&shares(&with_making, &raw)),
            "writes": stats.writes - before.writes,
            "syncs": stats.syncs - before.syncs,
            "written_bytes": stats.written_bytes - before.written_bytes,
            "padding_bytes": stats.padding_bytes - before.padding_bytes,
            "filled_bytes": stats.filled_bytes - before.filled_bytes,
        }),
    );

    place.remove(log).await?;
    std::fs::remove_file(&path)?;

    let bound = if shape.batch < 1 << 20 {
        Bound::None
    } else {
        LARGE_BANDWIDTH
    };
    Ok(Bar::paired(name, &shares(&ours, &raw), bound))
}

/// The appends of one round, and the making of their batches.
async fn append_all(log: Log, shape: Shape, seed: u64) -> Result<(Sample, Sample), RigError> {
    let batches = shape.round_bytes / shape.batch;
    let made: Vec<Vec<Record>> = (0..batches as u64)
        .map(|n| records(seed << 16 | n, shape.batch / RECORD_BYTES, RECORD_BYTES))
        .collect();
    let making = Watch::start();
    let ready: Vec<Batch> = made
        .iter()
        .map(|records| records.iter().map(Record::as_ref).collect())
        .collect();
    let making = making.stop(shape.round_bytes as u64);
    drop(made);
    let watch = Watch::start();
    let mut waiting = ready.into_iter();
    let lanes: Vec<Vec<Batch>> = (0..shape.depth)
        .map(|_| waiting.by_ref().take(batches / shape.depth).collect())
        .collect();
    try_join_all(lanes.into_iter().map(|lane| appender(log.clone(), lane))).await?;
    let sample = watch.stop(shape.round_bytes as u64);
    glommio::timer::sleep(REST).await;
    Ok((sample, making))
}

async fn appender(log: Log, batches: Vec<Batch>) -> Result<(), AppendError> {
    for batch in batches {
        log.append(batch, None).await?;
    }
    Ok(())
}

/// Time of one durable append of 1 KiB against writing as many blocks to written space and syncing.
pub(super) async fn single(
    place: &Place,
    pairs: usize,
    figures: &mut Figures,
) -> Result<Bar, RigError> {
    let log = place.log(&Options::default()).await?;
    let path = place.dir().join("raw");
    let file = disk::create(&path, Space::Written, SINGLE_SPACE_BYTES)?;
    let mut ring = Ring::new()?;

    // The log's own size of such a write, in whole blocks: found, not assumed.
    let before = log.stats();
    log.append(records(0, 1, RECORD_BYTES), None).await?;
    log.append(records(0, 1, RECORD_BYTES), None).await?;
    let second = log.stats();
    let first_block = 2 * (second.written_bytes - before.written_bytes);
    log.append(records(0, 1, RECORD_BYTES), None).await?;
    let len = log.stats().written_bytes - second.written_bytes;
    assert!(len > 0 && len < first_block, "an append writes its blocks");

    let buffer = Aligned::new(len as usize);
    let mut at = 0;
    let raw = async || {
        one_by_one(0..SINGLE_APPENDS, async |_| {
            ring.write([(&file, &*buffer, at)])?;
            at = (at + len) % (SINGLE_SPACE_BYTES - len);
            Ok(ring.sync([&file])?)
        })
        .await
    };

    let append = async || {
        let ready: Vec<_> = (0..SINGLE_APPENDS as u64)
            .map(|n| records(n, 1, RECORD_BYTES))
            .collect();
        let sample = one_by_one(ready, async |batch| {
            Ok(log.append(batch, None).await.map(drop)?)
        })
        .await;
        glommio::timer::sleep(REST).await;
        sample
    };

    let (raw, ours) = Rounds::warm(pairs)
        .of_pair("one 1 KiB append", raw, append)
        .await?;

    let stats = log.stats();
    let name = "one 1 KiB append, written".to_owned();
    figures.insert(
        name.clone(),
        json!({
            "sides": sides(&ours, &raw),
            "bytes_a_write": len,
            "writes": stats.writes,
            "syncs": stats.syncs,
            "appends": stats.appends,
            "filled_bytes": stats.filled_bytes,
        }),
    );

    place.remove(log).await?;
    std::fs::remove_file(&path)?;
    let [ours, raw] = [ours, raw].map(|side| each(&side, |sample| sample.each_us));
    Ok(Bar::paired(name, &ratios(&ours, &raw), LATENCY))
}

/// Times one durable write for each item.
async fn one_by_one<T>(
    items: impl IntoIterator<Item = T>,
    mut write: impl AsyncFnMut(T) -> Result<(), RigError>,
) -> Result<Sample, RigError> {
    let mut times = Vec::with_capacity(SINGLE_APPENDS);
    let watch = Watch::start();
    for item in items {
        let began = Instant::now();
        write(item).await?;
        times.push(began.elapsed().as_secs_f64() * 1e6);
    }
    Ok(Sample {
        each_us: median(&times),
        ..watch.stop((times.len() * RECORD_BYTES) as u64)
    })
}

/// How many appends of 64 concurrent appenders share one fdatasync.
pub(super) async fn shared(
    place: &Place,
    pairs: usize,
    figures: &mut Figures,
) -> Result<Bar, RigError> {
    let log = place.log(&Options::default()).await?;
    eprintln!("measuring: appenders");
    let mut per_sync = Vec::with_capacity(pairs);
    let done = Rc::new(Cell::new(0_u64));
    let mut rates = Vec::with_capacity(pairs);

    for round in 0..pairs as u64 {
        // Records are generated before the clock starts.
        let ready: Vec<Vec<Record>> = (0..APPENDERS as u64)
            .map(|appender| records(round << 32 | appender, APPENDS_EACH, RECORD_BYTES))
            .collect();

        let before = log.stats();
        let began = Instant::now();
        let appenders = ready.into_iter().map(|records| {
            let log = log.clone();
            let done = done.clone();
            async move {
                for record in records {
                    log.append(vec![record], None).await?;
                    done.set(done.get() + 1);
                }
                Ok::<(), AppendError>(())
            }
        });
        try_join_all(appenders).await?;

        rates.push((APPENDERS * APPENDS_EACH) as f64 / began.elapsed().as_secs_f64());
        let after = log.stats();
        per_sync
            .push((after.appends - before.appends) as f64 / (after.syncs - before.syncs) as f64);
    }

    assert_eq!(
        done.get(),
        log.hwm().0,
        "what was acked is visible, and nothing else"
    );

    let name = format!("{APPENDERS} appenders, appends a sync");
    figures.insert(name.clone(), json!({"appends_per_s": median(&rates)}));
    place.remove(log).await?;
    Ok(Bar::median(name, "appends/sync", &per_sync, SHARED))
}
