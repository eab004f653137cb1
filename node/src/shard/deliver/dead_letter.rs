//! Records that were delivered as often as their topic allows: they go to the dead-letter topic.
//!
//! What this file keeps true: a record leaves its partition only after it is durable in the ingress
//! WAL for the dead-letter topic; while that is not possible it stays, and is not delivered again.
//! While that topic is missing, spent records are parked, and a task moves them once there is one.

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

/// How a turn of moving spent records ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// No record is spent.
    Nothing,
    /// A batch is in the WAL, and there may be more.
    Moved,
    /// A batch failed and is tried again.
    Failed,
    /// The dead-letter topic does not exist.
    Missing,
}

impl Shard {
    /// Moves what is due and spent, or parks it. The caller holds the partition's turn of delivery.
    pub(crate) async fn dead_letters(self: &Rc<Self>, partition: &Rc<Partition>) {
        if self.spent_turn(partition).await == Turn::Missing
            && !partition.awaits_dead_letter.replace(true)
        {
            tracing::warn!(copy = %partition.copy, "the dead-letter topic does not exist; spent records wait until it is created or the setting is altered");
            let waiting = self.clone().await_dead_letter(Rc::downgrade(partition));
            task::spawn("waiting for a dead-letter topic", waiting);
        }
    }

    /// Moves a partition's spent records once they have a place to go, also if no consumer asks any more.
    async fn await_dead_letter(self: Rc<Self>, partition: Weak<Partition>) {
        while let Some(partition) = partition.upgrade() {
            let delivery = partition.delivery.lock().await;
            let turn = if partition.may_consume() && partition.log.failed().is_none() {
                self.spent_turn(&partition).await
            } else {
                Turn::Nothing
            };
            drop(delivery);
            match turn {
                Turn::Nothing => return partition.awaits_dead_letter.set(false),
                Turn::Moved => glommio::yield_if_needed().await,
                Turn::Failed | Turn::Missing => {
                    drop(partition);
                    glommio::timer::sleep(Duration::from_millis(RECONCILE_RETRY_MS)).await;
                }
            }
        }
    }

    async fn spent_turn(&self, partition: &Rc<Partition>) -> Turn {
        let state = self.ctx.state();
        let source = state.topics.get(&partition.key().topic);
        let Some((max_deliveries, name)) = source.and_then(|source| {
            let settings = &source.settings;
            settings.max_deliveries.zip(settings.dead_letter.as_ref())
        }) else {
            return Turn::Nothing;
        };
        let (now, leases) = (mono_ms(), &partition.leases);
        let Some(topic) = state.topic_by_name(name) else {
            leases.borrow_mut().park_spent(now, max_deliveries);
            return Turn::Missing;
        };
        let spent = leases
            .borrow_mut()
            .take_spent(now, DEAD_LETTER_BATCH, max_deliveries);
        if spent.is_empty() {
            return Turn::Nothing;
        }
        let moved = self.move_spent(partition, topic, &spent).await;
        partition.frontier_moved();
        let Err(reason) = moved else {
            return Turn::Moved;
        };
        tracing::warn!(copy = %partition.copy, records = spent.len(), %reason, "records cannot go to the dead-letter topic yet");
        let at = mono_ms().plus_ms(RECONCILE_RETRY_MS);
        // Those that were moved before the failure are not reserved any more, and stay moved.
        for offset in spent {
            leases.borrow_mut().give_back(offset, at);
        }
        Turn::Failed
    }

    /// Records share a write of the WAL, so that many parked ones do not cost a sync each.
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
                    partition.unread(*offset, &error);
                    self.put_spent(partition, part).await?;
                    return Err(error.to_string());
                }
            };
            let Some((_, record)) = batch.records.first().filter(|(at, _)| at == offset) else {
                // An unreadable record is gone either way: the read has reported it.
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
        let moved = &partition.wakes.flow.dead_letters;
        moved.update(|sum| sum + offsets.len() as u64);
        for offset in offsets {
            partition.leases.borrow_mut().retire(offset);
        }
        Ok(())
    }
}

/// The record as it goes into the dead-letter topic: with its key and time, to the key's partition.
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
