//! Appends to a partition of this node, on whichever shard has it.

use crate::Shard;
use crate::limits::{APPEND_SPLIT_BYTES, RECORD_DISK_OVERHEAD_BYTES};
use narad_base::faults;
use narad_base::messages::{AppendFailure, AppendedOffsets, ShardAppendRequest};
use narad_core::ids::PartitionKey;
use narad_core::overload::WriteKind;
use narad_storage::Batch;
use narad_wire::limits::BATCH_MAX_RECORDS;
use std::rc::Rc;

/// About what so many records take on the disk.
pub(super) const fn disk_bytes(count: usize, content_bytes: usize) -> usize {
    content_bytes + count * RECORD_DISK_OVERHEAD_BYTES
}

/// Appends a batch to a partition of this node. The error returns the records if they can be
/// rerouted.
pub(super) async fn append_to_local_partition(
    shard: &Rc<Shard>,
    key: PartitionKey,
    records: Batch,
    kind: WriteKind,
) -> Result<AppendedOffsets, AppendFailure> {
    // The records count from here, or a burst would pile up unseen while its log opens.
    let bytes = disk_bytes(records.len(), records.bytes());
    let write = shard.ctx.disk_gate.begin_write(kind, bytes);
    if shard.is_shard_of(key) {
        return write.end(append_on_this_shard(shard, key, records).await);
    }

    let request = |answer| ShardAppendRequest::Append {
        key,
        records,
        answer,
    };
    let owning_shard = shard.shard_handle(shard.shard_of(key));
    let reply = Box::pin(owning_shard.send_and_await_reply(request)).await;
    write.end(reply.unwrap_or_else(|_| Err(AppendFailure::not_reroutable(faults::shutting_down()))))
}

async fn append_on_this_shard(
    shard: &Rc<Shard>,
    key: PartitionKey,
    records: Batch,
) -> Result<AppendedOffsets, AppendFailure> {
    match shard.get_or_open_partition(key).await {
        Ok(partition) => partition.append_deduplicated(records, None).await,
        Err(fault) => Err(AppendFailure::reroutable(fault, records.to_records())),
    }
}

/// Handles a produce request that another of this node's threads has sent to this shard.
pub(crate) async fn handle_cross_shard_produce(shard: Rc<Shard>, request: ShardAppendRequest) {
    match request {
        ShardAppendRequest::Append {
            key,
            records,
            answer,
        } => {
            let _ = answer.send(append_on_this_shard(&shard, key, records).await);
        }
        ShardAppendRequest::Dispatched {
            key,
            epoch,
            wal,
            records,
            answer,
        } => {
            // Each retry of the sender would otherwise wait here too, with its records.
            if let Err(fault) = shard.ctx.refuse_if_disk_hangs() {
                let _ = answer.send(Err(fault));
                return;
            }

            let _ = answer.send(match shard.get_or_open_partition(key).await {
                Ok(partition) if partition.copy.epoch == epoch => {
                    let bytes = disk_bytes(records.batch.len(), records.batch.bytes());
                    let write = shard.ctx.disk_gate.begin_write(WriteKind::Confirmed, bytes);
                    write.end(partition.append_from_ingress_wal(wal, records).await)
                }
                // The sender has named another epoch than the one that is open here.
                Ok(_) => Err(faults::not_owner(&shard.applied_metadata(), key)),
                Err(fault) => Err(fault),
            });
        }
    }
}

/// Splits the records for one log into ordered parts of at most [`APPEND_SPLIT_BYTES`] of content.
/// A larger record forms a part of its own, which the log refuses.
pub(super) fn split_by_size<T>(items: Vec<T>, bytes: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut filled = 0;
    for item in items {
        let size = bytes(&item);
        if !part.is_empty()
            && (filled + size > APPEND_SPLIT_BYTES || part.len() >= BATCH_MAX_RECORDS)
        {
            parts.push(std::mem::take(&mut part));
            filled = 0;
        }
        filled += size;
        part.push(item);
    }
    if !part.is_empty() {
        parts.push(part);
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_split_at_the_bounds_and_keeps_its_order() {
        assert!(split_by_size(Vec::<usize>::new(), |n| *n).is_empty());

        let mib = 1 << 20;
        assert_eq!(
            split_by_size(vec![mib; 4], |n| *n),
            [vec![mib; 2], vec![mib; 2]]
        );

        let numbered: Vec<usize> = (0..10_000).collect();
        let parts = split_by_size(numbered.clone(), |_| 408);
        assert!(
            parts.len() > 1
                && parts
                    .iter()
                    .all(|part| part.len() * 408 <= APPEND_SPLIT_BYTES)
        );
        assert_eq!(parts.concat(), numbered);

        // Empty records are bounded by their number.
        let parts = split_by_size(vec![0; BATCH_MAX_RECORDS + 1], |n| *n);
        assert_eq!(parts[0].len(), BATCH_MAX_RECORDS);

        // An oversized record is isolated, so that its refusal affects no other record.
        assert_eq!(
            split_by_size(vec![1, APPEND_SPLIT_BYTES + 1, 1], |n| *n).len(),
            3
        );
    }
}
