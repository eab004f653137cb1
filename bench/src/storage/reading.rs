//! Sequential reads: a replay of a whole log against a raw loop over the same files.
//!
//! Invariants: both sides read the same segment files; the log has nothing of them in
//! memory, checks every frame and hands out every record; both see every byte.

use super::Figures;
use super::append::RECORD_BYTES;
use super::place::{Place, records};
use super::sample::{Sample, Watch, shares, sides};
use crate::error::RigError;
use crate::report::bars::{Bar, Bound};
use crate::rig::disk;
use crate::rig::ring::{Aligned, Ring, chunks};
use crate::rig::rounds::Rounds;
use narad_core::ids::Offset;
use narad_storage::{Batch, Log, Options};
use serde_json::json;

/// Least share of the raw loop's bandwidth.
const BANDWIDTH: Bound = Bound::AtLeast(0.85);
/// Records that are read.
const RECORDS: u64 = 96 << 10;
/// Records of one frame.
const FRAME_RECORDS: usize = 256;
/// Records of one read.
const READ_RECORDS: usize = 2_000;
/// Bytes of one read.
const READ_BYTES: usize = 1 << 20;

/// Bandwidth of reading a log from its start.
pub(super) async fn sequential(
    place: &Place,
    pairs: usize,
    figures: &mut Figures,
) -> Result<Bar, RigError> {
    let log = place.log(&Options::default()).await?;
    let copy = log.copy();
    for n in 0..RECORDS / FRAME_RECORDS as u64 {
        log.append(records(n, FRAME_RECORDS, RECORD_BYTES), None)
            .await?;
    }
    log.close().await?;
    let (log, _) = Log::open(place.dir(), copy, &Options::default()).await?;

    let mut files = Vec::new();
    let mut ring = Ring::new()?;
    let mut buffers = chunks(Aligned::huge);
    for (path, len) in log.durable_files() {
        files.push((disk::open(&path)?, len));
    }

    let raw = async || {
        let watch = Watch::start();
        for (file, len) in &files {
            ring.stream(Some(file), None, *len, &mut buffers)?;
        }
        Ok(watch.stop(files.iter().map(|(_, len)| len).sum()))
    };

    let name = "sequential read";
    let read = async || read_all(log.clone()).await;
    let (raw, ours) = Rounds::warm(pairs).of_pair(name, raw, read).await?;

    figures.insert(name.into(), json!({"sides": sides(&ours, &raw)}));
    place.remove(log).await?;
    Ok(Bar::paired(name, &shares(&ours, &raw), BANDWIDTH))
}

/// Bytes a second of a log that appends batches of 1 MiB and then reads them, each as its bar does.
pub(crate) async fn with_appending(place: &Place) -> Result<f64, RigError> {
    let log = place.log(&Options::default()).await?;
    let some = records(0, READ_BYTES / RECORD_BYTES, RECORD_BYTES);
    let batches: Vec<Batch> = (0..RECORDS as usize / some.len())
        .map(|_| some.iter().map(|record| record.as_ref()).collect())
        .collect();
    let watch = Watch::start();
    for batch in batches {
        log.append(batch, None).await?;
    }
    let appended = watch.stop(0);
    // Empties the cache.
    log.trim().await?;
    let read = read_all(log.clone()).await?;
    place.remove(log).await?;
    Ok(read.bytes as f64 / (appended.seconds + read.seconds))
}

async fn read_all(log: Log) -> Result<Sample, RigError> {
    let watch = Watch::start();
    let mut next = Offset(0);
    let mut seen = 0;
    let mut bytes = 0;
    loop {
        let batch = log.read(next, READ_RECORDS, READ_BYTES).await?;
        if batch.next == next {
            break;
        }
        next = batch.next;
        seen += batch.records.len() as u64;
        bytes += batch
            .records
            .iter()
            .map(|(_, record)| record.get().value.len() as u64)
            .sum::<u64>();
    }
    assert_eq!(seen, RECORDS, "every record is read");
    Ok(watch.stop(bytes))
}
