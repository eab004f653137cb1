//! The scrub: rereads sealed segments slowly, to find disk corruption before a move or a consumer
//! does.
//!
//! Invariants: the scrub stays below the configured rate and reads one partition at a time; it
//! does not keep a closed partition alive.

use crate::limits::{SCRUB_CANCEL_CHECK_MS, SCRUB_PAUSE_MS, SCRUB_STARTUP_DELAY_MS};
use crate::partition::Partition;
use crate::{Shard, sleep_ms};
use futures::future::{Either, select};
use narad_core::ids::CopyId;
use narad_storage::StorageError;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Scrubs the open partitions one by one, in endless rounds.
pub(crate) async fn run_segment_scrub_loop(shard: Rc<Shard>) {
    let rate = shard.ctx.config.storage.scrub_bytes_per_s;
    if rate == 0 {
        return;
    }
    let every_ms = shard.ctx.config.storage.scrub_every_ms;
    sleep_ms(SCRUB_STARTUP_DELAY_MS.min(every_ms)).await;
    loop {
        let began = Instant::now();
        let mut done: Option<CopyId> = None;
        while let Some(partition) = next(&shard, done) {
            done = Some(partition.copy);
            scrub_one(&shard, &partition, rate).await;
            sleep_ms(SCRUB_PAUSE_MS).await;
        }
        let round = Duration::from_millis(every_ms);
        glommio::timer::sleep(round.saturating_sub(began.elapsed())).await;
    }
}

/// The next open partition after `done` that has sealed segments.
fn next(shard: &Shard, done: Option<CopyId>) -> Option<Rc<Partition>> {
    shard.next_open(done.map(|done| done.key), |open| {
        open.log.stats().sealed > 0
    })
}

/// Reads a partition's sealed segments to find damage, and gives up if the partition is closed.
async fn scrub_one(shard: &Shard, partition: &Rc<Partition>, rate: u64) {
    let until_closed = async {
        while is_open(shard, partition) {
            sleep_ms(SCRUB_CANCEL_CHECK_MS).await;
        }
    };
    // A scrub is safe to cancel at any point.
    let outcome = match select(pin!(partition.log.scrub(rate)), pin!(until_closed)).await {
        Either::Left((outcome, _)) => outcome,
        Either::Right(_) => return,
    };

    let metrics = &shard.ctx.metrics;
    match outcome {
        Ok(report) => {
            metrics.scrubbed_bytes.inc_by(report.bytes);
            if !report.changed.is_empty() {
                metrics.decayed_segments.inc_by(report.changed.len() as u64);
                tracing::error!(
                    copy = %partition.copy,
                    segments = report.changed.len(),
                    damage = ?report.damage,
                    "sealed segments are not what was written: the disk has lost records; run narad verify"
                );
            }
        }
        // The log has stopped or was closed, so its files may be gone.
        Err(error)
            if matches!(error, StorageError::Closed { .. }) || !is_open(shard, partition) =>
        {
            tracing::debug!(copy = %partition.copy, %error, "not read to its end: it was closed");
        }
        Err(error) => {
            tracing::error!(copy = %partition.copy, %error, "sealed segments cannot be read");
        }
    }
}

fn is_open(shard: &Shard, partition: &Rc<Partition>) -> bool {
    let slot = shard.existing_partition_slot(partition.key());
    slot.and_then(|slot| slot.partition_if_open())
        .is_some_and(|open| Rc::ptr_eq(&open, partition))
}
