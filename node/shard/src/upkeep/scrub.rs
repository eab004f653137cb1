//! The scrub: rereads sealed segments slowly, to find disk corruption before a move or a consumer
//! does.
//!
//! A round over a large disk takes days, so each shard saves its place and resumes there after a
//! restart. The place is only a hint: without it, the round begins anew.
//!
//! Invariants: the scrub stays below its rate; it does not keep a closed partition alive; neither
//! an unreadable segment nor a growing log keeps a round from ending.

use crate::limits::{
    SCRUB_CANCEL_CHECK_MS, SCRUB_PAUSE_MS, SCRUB_PLACE_MAX_BYTES, SCRUB_SAVE_INTERVAL_MS,
    SCRUB_STARTUP_DELAY_MS,
};
use crate::partition::Partition;
use crate::{Shard, sleep_ms};
use futures::future::select;
use narad_base::clock::mono_ms;
use narad_base::context::NodeContext;
use narad_base::limits::SCRUB_BYTES_PER_S;
use narad_core::ids::{CopyId, MonoMs, Offset, PartitionKey};
use narad_core::manifest::SegmentId;
use narad_storage::{RecoveryReport, StorageError};
use narad_wire::runtime::wakers::blocking;
use nix::libc::{EMFILE, ENFILE, ENOMEM};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use tokio::sync::Mutex;

/// At the default rate the shards scrub one at a time, a segment each. With an equal part of the
/// rate instead, a shard that holds most of the node's bytes would hardly advance.
static NODE_SCRUB_LOCK: Mutex<()> = Mutex::const_new(());

/// What a round has still to read of a partition: the segments that begin in `from..to`.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Place {
    key: PartitionKey,
    from: Offset,
    to: Offset,
}

struct Scrubber {
    shard: Rc<Shard>,
    place_file: PathBuf,
    saved_at: MonoMs,
}

/// Scrubs the open partitions one by one, in endless rounds.
pub(crate) async fn run_segment_scrub_loop(shard: Rc<Shard>) {
    let config = &shard.ctx.config;
    if config.storage.scrub_bytes_per_s == Some(0) {
        return;
    }

    let every_ms = config.storage.scrub_every_ms;
    sleep_ms(SCRUB_STARTUP_DELAY_MS.min(every_ms)).await;
    // A round passes over logs that are not open, and would give up its place.
    while !shard.update_started() {
        sleep_ms(SCRUB_CANCEL_CHECK_MS).await;
    }

    let mut scrubber = Scrubber {
        place_file: config
            .data_dir
            .join(format!("shards/{}/scrub.json", shard.index)),
        shard: shard.clone(),
        saved_at: mono_ms(),
    };
    let mut resumed = scrubber.read_place().await;
    loop {
        let next_round = mono_ms().plus_ms(every_ms);
        scrubber.run_round(resumed.take()).await;
        sleep_ms(next_round.since(mono_ms())).await;
    }
}

impl Scrubber {
    async fn run_round(&mut self, resumed: Option<Place>) {
        let mut next = resumed.or_else(|| self.place_after(None));
        while let Some(place) = next {
            self.scrub_partition(place).await;
            sleep_ms(SCRUB_PAUSE_MS).await;
            next = self.place_after(Some(place.key));
        }

        // A short round has saved no place.
        let file = self.place_file.clone();
        let _ = blocking(|| fs::remove_file(file)).await;
    }

    /// All of the next open partition that has sealed segments.
    fn place_after(&self, done: Option<PartitionKey>) -> Option<Place> {
        let partition = self
            .shard
            .next_open(done, |open| open.log.stats().sealed > 0)?;
        Some(Place {
            key: partition.key(),
            from: Offset(0),
            to: partition.log.end(),
        })
    }

    async fn scrub_partition(&mut self, mut place: Place) {
        let slot = self.shard.existing_partition_slot(place.key);
        let Some(partition) = slot.and_then(|slot| slot.partition_if_open()) else {
            return;
        };
        let mut segments = partition.log.sealed_segments();
        segments.retain(|segment| (place.from..place.to).contains(&segment.base));

        let scrubbing = async {
            for segment in segments {
                partition.scrub_segment(segment).await;
                place.from = segment.base.plus(1);
                self.save_place(place).await;
            }
        };
        let until_closed = async {
            while !partition.is_closed() {
                sleep_ms(SCRUB_CANCEL_CHECK_MS).await;
            }
        };
        // A scrub is safe to cancel at any point.
        select(pin!(scrubbing), pin!(until_closed)).await;
    }

    async fn read_place(&self) -> Option<Place> {
        let path = self.place_file.clone();
        blocking(move || {
            let file = File::open(&path).ok()?.take(SCRUB_PLACE_MAX_BYTES);
            let text = io::read_to_string(file).unwrap_or_default();
            let place = serde_json::from_str(&text);
            if let Err(error) = &place {
                tracing::warn!(
                    file = %path.display(), %error,
                    "failed to read the scrub's saved position; starting a new round"
                );
            }
            place.ok()
        })
        .await
    }

    async fn save_place(&mut self, place: Place) {
        if mono_ms().since(self.saved_at) < SCRUB_SAVE_INTERVAL_MS {
            return;
        }
        self.saved_at = mono_ms();

        let file = self.place_file.clone();
        let bytes = serde_json::to_vec(&place).expect("a place has only numbers");
        if let Err(error) = blocking(|| fs::write(file, bytes)).await {
            tracing::debug!(%error, "the scrub's place is not saved");
        }
    }
}

impl Partition {
    /// Reads one sealed segment, and reports its damage.
    async fn scrub_segment(&self, segment: SegmentId) {
        let (rate, _guard) = match self.ctx.config.storage.scrub_bytes_per_s {
            Some(shard_rate) => (shard_rate, None),
            None => (SCRUB_BYTES_PER_S, Some(NODE_SCRUB_LOCK.lock().await)),
        };

        let metrics = &self.ctx.metrics;
        match self.log.scrub(&[segment], rate).await {
            Ok(report) => {
                metrics.scrubbed_bytes.inc_by(report.bytes);
                if !report.changed.is_empty() {
                    metrics.decayed_segments.inc();
                    let loss = match report.lost_records {
                        0 => "no record is lost",
                        _ => "the disk has lost records",
                    };
                    tracing::error!(
                        copy = %self.copy,
                        first_offset = %segment.base,
                        records = report.lost_records,
                        "a sealed segment failed its integrity check: {loss}; run narad verify"
                    );
                }
            }
            // The log has stopped or was closed, so its files may be gone.
            Err(_) if self.is_closed() || self.log.failed().is_some() => {}
            Err(error) if is_shortage(&error) => {
                tracing::warn!(
                    copy = %self.copy, %error,
                    "failed to scrub a segment for lack of memory or file descriptors; retrying in \
                     the next round"
                );
            }
            Err(error) => {
                metrics.decayed_segments.inc();
                tracing::error!(
                    copy = %self.copy, %error,
                    "failed to read a sealed segment during the scrub; run narad verify"
                );
            }
        }
    }
}

/// Reports what has happened to a log while it was closed. Recovery takes the segments as it finds
/// them, so no scrub would notice that later.
pub(crate) fn count_recovered_damage(ctx: &NodeContext, copy: CopyId, report: &RecoveryReport) {
    // A missing file is reported once more, as a gap between its neighbours.
    let mut gaps = Vec::new();
    for damage in &report.damage {
        let gap = damage.from.0..damage.until.0;
        if !gap.is_empty() && !gaps.contains(&gap) {
            gaps.push(gap);
        }
    }

    if !gaps.is_empty() {
        ctx.metrics.decayed_segments.inc_by(gaps.len() as u64);
        tracing::error!(%copy, offsets = ?gaps, "a log was opened with damaged or missing records; run narad verify");
    }
}

/// Whether the process lacked descriptors or memory, which says nothing about the disk.
fn is_shortage(error: &StorageError) -> bool {
    let code = error.os_error().and_then(io::Error::raw_os_error);
    matches!(code, Some(EMFILE | ENFILE | ENOMEM))
}
