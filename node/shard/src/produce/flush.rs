//! Waits until the ingress WALs have delivered what they hold for one topic, as a purge, a cancel
//! and a short poll need.
//!
//! Invariants: records that are accepted meanwhile are not waited for, but a rerouted one is, under
//! its new sequence.

use crate::limits::{WAL_DRAIN_POLL_MS, WAL_DRAIN_TIMEOUT_MS};
use crate::{Shard, sleep_ms};
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_core::dispatch::{BYTES_PER_WAL_READ, RECORDS_PER_WAL_READ};
use narad_core::ids::{MonoMs, PartitionIndex, PartitionKey, TopicId, WalSeq};
use narad_storage::{StorageError, Wal, WalEntry};
use narad_wire::error::WireFault;

/// A partition's latest record in the WAL, and when it was accepted.
pub(super) type LastWalEntry = Option<(WalSeq, MonoMs)>;

/// Counts the `wanted` WAL entries from sequence `from` on that have not reached their owners by
/// the deadline `until`.
async fn undelivered(
    wal: &Wal,
    wanted: impl Fn(&WalEntry) -> bool,
    from: &mut WalSeq,
    until: MonoMs,
) -> Result<u64, StorageError> {
    let end = wal.end();
    let mut undelivered_count = 0;

    while *from < end {
        let entries = wal
            .read(*from, RECORDS_PER_WAL_READ, BYTES_PER_WAL_READ)
            .await?;
        *from = entries
            .last()
            .map_or(end, |(seq, _)| WalSeq(seq.0 + 1))
            .min(end);

        let wanted_entries = entries
            .into_iter()
            .filter(|(seq, entry)| wanted(entry) && *seq < end);
        for seq in wanted_entries.map(|(seq, _)| seq).collect::<Vec<_>>() {
            while !wal.is_done(seq) && mono_ms() < until {
                sleep_ms(WAL_DRAIN_POLL_MS).await;
            }
            undelivered_count += u64::from(!wal.is_done(seq));
        }
    }

    Ok(undelivered_count)
}

impl Shard {
    /// Notes that the WAL has records for these partitions, from `first` on.
    pub(super) fn record_last_wal_entries(
        &self,
        topic: TopicId,
        first: WalSeq,
        partitions: &[PartitionIndex],
    ) {
        let now = mono_ms();
        let mut all = self.produce.accepted.borrow_mut();
        let latest = all.entry(topic).or_default();
        for (seq, partition) in (first.0..).zip(partitions) {
            let index = partition.0 as usize;
            latest.resize(latest.len().max(index + 1), None);
            latest[index] = Some((WalSeq(seq), now));
        }
    }

    /// Waits until the record that this shard has last accepted for a topic, or for one partition
    /// of it, is at its owner or is `age_ms` old. Returns whether it is at its owner. For a
    /// whole topic, the owners that are away are left out.
    pub async fn wait_for_wal_dispatch(
        &self,
        topic: TopicId,
        partition: Option<PartitionIndex>,
        age_ms: u64,
    ) -> bool {
        let can_arrive = |index| {
            let state = self.applied_metadata();
            let partition = PartitionIndex(index);
            let assignment = state.assignment(PartitionKey { topic, partition });
            assignment.is_some_and(|at| self.pool.suspects().can_route_to(&state, &at.owner))
        };

        let last_accepted = self
            .produce
            .accepted
            .borrow()
            .get(&topic)
            .and_then(|per_partition| match partition {
                Some(index) => *per_partition.get(index.0 as usize)?,
                None => (0..)
                    .zip(per_partition)
                    .filter_map(|(index, last)| {
                        last.filter(|(seq, _)| !self.wal().is_done(*seq) && can_arrive(index))
                    })
                    .max_by_key(|(seq, accepted_at)| (*accepted_at, *seq)),
            });

        while last_accepted.is_some_and(|(seq, accepted_at)| {
            mono_ms().since(accepted_at) < age_ms && !self.wal().is_done(seq)
        }) {
            sleep_ms(1).await;
        }
        last_accepted.is_none_or(|(seq, _)| self.wal().is_done(seq))
    }

    /// The number of the topic's records in this shard's ingress WALs, or of those with dedup ids
    /// for the partition `ids_in`. With `wait`, they get time to leave first.
    pub(crate) async fn count_undispatched(
        &self,
        topic: TopicId,
        ids_in: Option<PartitionIndex>,
        wait: bool,
    ) -> Result<u64, WireFault> {
        let is_wanted = |entry: &WalEntry| {
            let has_id = || entry.record.extras.as_ref().has_dedup_id();
            entry.topic == topic && ids_in.is_none_or(|home| entry.partition == home && has_id())
        };

        let deadline = mono_ms().plus_ms(if wait { WAL_DRAIN_TIMEOUT_MS } else { 0 });
        while wait
            && self.awaits_rescue(|key| {
                key.topic == topic && ids_in.is_none_or(|home| key.partition == home)
            })
        {
            if mono_ms() >= deadline {
                return Err(faults::salvage_running());
            }
            sleep_ms(WAL_DRAIN_POLL_MS).await;
        }

        // The backlog of other topics and partitions need not be read.
        let wals = self.dispatchers.active_dispatchers();
        let mut cursors: Vec<_> = wals
            .iter()
            .map(|dispatcher| {
                (
                    &dispatcher.wal,
                    dispatcher.machine.borrow().done_below(topic, ids_in),
                )
            })
            .collect();

        let mut total = 0;
        // A reroute can move a record to the end of a WAL that was scanned already, so zero counts
        // only after a round without one.
        loop {
            let reroutes_before = self.dispatchers.reroute_count();
            for (wal, from) in &mut cursors {
                let undelivered_count = undelivered(wal, is_wanted, from, deadline).await;
                total += undelivered_count
                    .map_err(|error| faults::wal_recovering(&error.to_string()))?;
            }
            if total > 0 || reroutes_before == self.dispatchers.reroute_count() {
                break;
            }
        }

        // Checkpoint, or after a crash the WAL would dispatch the records again, perhaps to another
        // partition. Records with dedup ids take no other.
        for dispatcher in wals.iter().filter(|_| wait && ids_in.is_none()) {
            match dispatcher.wal.checkpoint().await {
                // A purge is a way to free a full disk, so it goes on.
                Err(error) if error.is_full() => {
                    tracing::warn!(
                        %error,
                        "failed to write the WAL checkpoint on a full disk; continuing, but a \
                         crash now could bring purged records back"
                    );
                }
                saved => saved.map_err(|error| faults::wal_recovering(&error.to_string()))?,
            }
        }

        Ok(total)
    }
}
