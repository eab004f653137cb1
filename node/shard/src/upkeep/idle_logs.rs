//! Releases the resources of idle logs: files, memory and preallocated space, or files alone when
//! too many are open. It also saves the end of each log that has gone quiet.
//!
//! Invariants: an idle node does no work once everything is released.

use crate::limits::{IDLE_LOG_CHECK_MS, LOG_FILES_SHARE_CHECK_MS, PAUSE_AFTER_CLOSING_FILES_MS};
use crate::{Shard, sleep_ms};
use futures::future::select;
use narad_base::failpoint::sweep_speedup;
use narad_base::process::files;
use narad_core::ids::{CopyId, Offset};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;

/// Releases the files, memory and preallocated space of every log that was idle for a whole
/// interval.
pub(crate) async fn release_idle_log_resources(shard: Rc<Shard>) {
    let mut before: BTreeMap<CopyId, u64> = BTreeMap::new();
    let mut unsaved_ends = BTreeMap::new();
    loop {
        sleep_ms(IDLE_LOG_CHECK_MS / sweep_speedup()).await;
        let mut now = BTreeMap::new();
        for partition in shard.all_open_partitions() {
            partition.drop_idle_kept_records();

            let log = &partition.log;
            if !log.holds_resources() {
                continue;
            }
            let activity = log.activity();
            now.insert(partition.copy, activity);
            // Keep a moving partition's resources, because the move is about to read its log.
            let idle = before.get(&partition.copy) == Some(&activity)
                && log.failed().is_none()
                && partition.source.is_idle();
            if idle && let Err(error) = log.trim().await {
                tracing::warn!(
                    copy = %partition.copy, %error,
                    "failed to release an idle log's reserved resources; retrying"
                );
            }
        }
        before = now;
        unsaved_ends = save_quiet_ends(&shard, &unsaved_ends).await;
    }
}

/// Saves the end of each log that has not grown since the last pass, and returns the other unsaved
/// ends. In a log that grows, each write vouches for the one before it. That needs one save for
/// each segment, or nothing would tell that the newest file is missing.
async fn save_quiet_ends(
    shard: &Shard,
    before: &BTreeMap<CopyId, Offset>,
) -> BTreeMap<CopyId, Offset> {
    let mut unsaved = BTreeMap::new();
    for partition in shard.all_open_partitions() {
        let log = &partition.log;
        let Some(end) = log.unsaved_end().filter(|_| log.failed().is_none()) else {
            continue;
        };

        let has_grown = before.get(&partition.copy) != Some(&end);
        if has_grown && !log.has_unsaved_segment() {
            unsaved.insert(partition.copy, end);
        } else if let Err(error) = log.persist_meta().await {
            tracing::warn!(copy = %partition.copy, %error, "failed to save the end of a quiet log; retrying");
        }
    }
    unsaved
}

/// Keeps this shard's open log files within its share of the process's limit. Beyond it, idle logs
/// close their files first.
pub(crate) async fn limit_open_files(shard: Rc<Shard>) {
    let shards = u64::from(shard.ctx.config.shards).max(1);
    let mut previous_activity: BTreeMap<CopyId, u64> = BTreeMap::new();
    loop {
        narad_storage::more_open_files_than(files::log_files_assured() / shards).await;

        // From here on the share depends on the connections, which come and go unannounced.
        let max_files = files::log_files_max() / shards;
        if narad_storage::open_files() <= max_files {
            let exceeded = pin!(narad_storage::more_open_files_than(max_files));
            select(exceeded, pin!(sleep_ms(LOG_FILES_SHARE_CHECK_MS))).await;
            continue;
        }

        let open_logs = shard.all_open_partitions().into_iter();
        let open_logs: Vec<_> = open_logs
            .filter(|partition| partition.log.has_open_files())
            .collect();
        let (idle, busy): (Vec<_>, Vec<_>) = open_logs.iter().partition(|partition| {
            previous_activity.get(&partition.copy) == Some(&partition.log.activity())
        });
        // Close down to half of the limit, so that it is not reached again at once.
        for partition in idle.into_iter().chain(busy) {
            if narad_storage::open_files() <= max_files / 2 {
                break;
            }
            partition.log.close_files();
        }
        let activity = open_logs
            .iter()
            .map(|partition| (partition.copy, partition.log.activity()));
        previous_activity = activity.collect();
        // Files in use close when their append or read ends.
        sleep_ms(PAUSE_AFTER_CLOSING_FILES_MS).await;
    }
}
