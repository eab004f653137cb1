//! Moves spent records, which have been delivered as often as their topic allows, to the
//! dead-letter topic.
//!
//! Invariants: a record leaves its partition only after it is durable in the ingress WAL for the
//! dead-letter topic; until then it stays and is not delivered again; while that topic is missing,
//! spent records are parked, and a task moves them once it exists.

use crate::clock::mono_ms;
use crate::shard::Shard;
use crate::shard::limits::{DEAD_LETTER_BATCH, PUT_BYTES, RECONCILE_RETRY_MS, SALVAGE_BYTES};
use crate::shard::partition::Partition;
use crate::task;
use narad_core::defaults::RECORD_MAX_BYTES;
use narad_core::ids::Offset;
use narad_core::meta::Topic;
use narad_core::routing;
use narad_storage::{Record, WalEntry};
use std::rc::{Rc, Weak};
use std::time::Duration;

/// The outcome of moving one batch of spent records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchOutcome {
    NoneSpent,
    /// A batch is in the WAL, and there may be more.
    Moved,
    /// A batch failed and is tried again.
    Failed,
    /// The dead-letter topic does not exist.
    TopicMissing,
}

impl Shard {
    /// Moves or parks the spent records that are due. The caller holds the partition's `delivery`
    /// lock.
    pub(crate) async fn dead_letters(self: &Rc<Self>, partition: &Rc<Partition>) {
        if self.move_spent_batch(partition).await == BatchOutcome::TopicMissing
            && !partition.awaits_dead_letter.replace(true)
        {
            tracing::warn!(copy = %partition.copy, "the dead-letter topic does not exist; spent records wait until it is created or the setting is altered");
            let waiting = self.clone().await_dead_letter(Rc::downgrade(partition));
            task::spawn("waiting for a dead-letter topic", waiting);
        }
    }

    /// Moves a partition's spent records once the dead-letter topic exists, even if no consumer
    /// polls any more.
    async fn await_dead_letter(self: Rc<Self>, partition: Weak<Partition>) {
        while let Some(partition) = partition.upgrade() {
            let delivery = partition.delivery.lock().await;
            let outcome = if partition.may_consume() && partition.log.failed().is_none() {
                self.move_spent_batch(&partition).await
            } else {
                BatchOutcome::NoneSpent
            };
            drop(delivery);
            match outcome {
                BatchOutcome::NoneSpent => return partition.awaits_dead_letter.set(false),
                BatchOutcome::Moved => glommio::yield_if_needed().await,
                BatchOutcome::Failed | BatchOutcome::TopicMissing => {
                    drop(partition);
                    glommio::timer::sleep(Duration::from_millis(RECONCILE_RETRY_MS)).await;
                }
            }
        }
    }

    async fn move_spent_batch(&self, partition: &Rc<Partition>) -> BatchOutcome {
        let state = self.ctx.state();
        let source = state.topics.get(&partition.key().topic);
        let Some((max_deliveries, name)) = source.and_then(|source| {
            let settings = &source.settings;
            settings.max_deliveries.zip(settings.dead_letter.as_ref())
        }) else {
            return BatchOutcome::NoneSpent;
        };
        let (now, leases) = (mono_ms(), &partition.leases);
        let Some(topic) = state.topic_by_name(name) else {
            leases.borrow_mut().park_spent(now, max_deliveries);
            return BatchOutcome::TopicMissing;
        };
        let spent = leases
            .borrow_mut()
            .take_spent(now, DEAD_LETTER_BATCH, max_deliveries);
        if spent.is_empty() {
            return BatchOutcome::NoneSpent;
        }
        let moved = self.move_spent(partition, topic, &spent).await;
        partition.frontier_moved();
        let Err(reason) = moved else {
            return BatchOutcome::Moved;
        };
        tracing::warn!(copy = %partition.copy, records = spent.len(), %reason, "records cannot go to the dead-letter topic yet");
        let at = mono_ms().plus_ms(RECONCILE_RETRY_MS);
        // Records moved before the failure are not reserved any more, so this leaves them alone.
        for offset in spent {
            leases.borrow_mut().give_back(offset, at);
        }
        BatchOutcome::Failed
    }

    /// Moves spent records in batches, so that many parked records do not cost a sync each.
    async fn move_spent(
        &self,
        partition: &Rc<Partition>,
        topic: &Topic,
        spent: &[Offset],
    ) -> Result<(), String> {
        let (mut part, mut bytes) = (Vec::new(), 0);
        for offset in spent {
            let batch = match partition.read(*offset, 1, SALVAGE_BYTES).await {
                Ok(batch) => batch,
                Err(error) => {
                    partition.record_read_failure(*offset, &error);
                    self.put_spent(partition, part).await?;
                    return Err(error.to_string());
                }
            };
            let Some((_, record)) = batch.records.first().filter(|(at, _)| at == offset) else {
                // The record is unreadable and lost either way. The read has reported it.
                partition.leases.borrow_mut().retire(*offset);
                continue;
            };
            let entry = dead_letter(topic, *offset, record.to_record());
            bytes += entry.record.bytes();
            part.push((*offset, entry));
            if bytes + RECORD_MAX_BYTES as usize > PUT_BYTES {
                self.put_spent(partition, std::mem::take(&mut part)).await?;
                bytes = 0;
            }
        }
        self.put_spent(partition, part).await
    }

    /// Makes records durable in the WAL, and then retires them.
    async fn put_spent(
        &self,
        partition: &Partition,
        part: Vec<(Offset, WalEntry)>,
    ) -> Result<(), String> {
        if part.is_empty() {
            return Ok(());
        }
        if self.is_leaving() {
            return Err("this node is leaving; the partition's owner moves them".into());
        }
        let (offsets, entries): (Vec<Offset>, Vec<WalEntry>) = part.into_iter().unzip();
        self.put_into_wal(entries)
            .await
            .map_err(|error| error.to_string())?;
        let moved = &partition.signals.flow.dead_letters;
        moved.update(|sum| sum + offsets.len() as u64);
        for offset in offsets {
            partition.leases.borrow_mut().retire(offset);
        }
        Ok(())
    }
}

/// The WAL entry for a dead letter. The record keeps its key and time, and goes to the key's
/// partition.
fn dead_letter(topic: &Topic, offset: Offset, record: Record) -> WalEntry {
    let partitions = u32::try_from(topic.partitions.len()).expect("bounded by PARTITIONS_MAX");
    let unkeyed = offset.0.to_le_bytes();
    let by = record.key.as_deref().unwrap_or(&unkeyed);
    WalEntry {
        topic: topic.id,
        partition: routing::partition_of(by, partitions),
        pinned: false,
        record,
    }
}
