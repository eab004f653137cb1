//! Sends one batch from an ingress WAL to its partition's owner, on this node or another.
//!
//! Invariants: a batch is done only when the owner confirms that it is durable. A refusal, a lost
//! answer and an unreachable owner all lead to a retry, whose duplicates the owner recognises by
//! sender and sequence.

use crate::Shard;
use crate::limits::PEER_APPEND_TIMEOUT_MS;
use crate::peers;
use crate::produce::dispatcher::IngressWalDispatcher;
use crate::produce::failed_partitions;
use futures::future::{Either, select};
use narad_base::faults;
use narad_base::messages::{ShardAppendRequest, WalSequencedBatch};
use narad_core::dispatch::SendOutcome;
use narad_core::ids::{CopyId, Epoch, NodeId, Offset, PartitionKey, WalId, WalSeq};
use narad_core::suspicion::Suspects;
use narad_storage::{Record, RecordRef};
use narad_wire::error::{ErrorCode, Subcode, WireError};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// A batch of WAL records and its destination.
pub(crate) struct WalDispatchBatch {
    pub(crate) key: PartitionKey,
    /// The partition's owner.
    pub(crate) to: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) seqs: Vec<WalSeq>,
}

/// Appends a batch of WAL records at its partition's owner. Any failure asks for a retry.
pub(crate) async fn send_batch_to_owner(
    dispatcher: &IngressWalDispatcher,
    shard: &Rc<Shard>,
    batch: WalDispatchBatch,
) -> SendOutcome {
    let records = match dispatcher.read_records(&batch.seqs).await {
        Ok(records) => records,
        Err(error) => {
            tracing::error!(%error, "failed to read the ingress WAL; retrying");
            return SendOutcome::Again {
                retry_after_ms: 0,
                may_be_stored: false,
            };
        }
    };
    if records.is_empty() {
        // Every record of the batch was lost to WAL corruption, which the read has already
        // reported.
        return SendOutcome::Appended;
    }

    let count = records.len() as u64;
    let oldest_seq = batch.seqs.first().copied();
    let records: Vec<_> = records
        .iter()
        .map(|(seq, record)| (*seq, Record::as_ref(record)))
        .collect();
    let copy = CopyId {
        key: batch.key,
        epoch: batch.epoch,
    };

    let append = async {
        connect_unless_suspect(shard, &batch.to).await?;
        let wal = &dispatcher.wal;
        let mut duplicates = 0;

        // After a restart, a batch may have records of several senders. The older go first. They
        // are in doubt already, so it does not matter if only a later part is refused.
        for run in records.chunk_by(|a, b| wal.sender_of(a.0) == wal.sender_of(b.0)) {
            let sender = wal.sender_of(run[0].0);
            duplicates += shard.append_at_owner(&batch.to, copy, sender, run).await?.1;
        }
        Ok::<_, WireError>(duplicates)
    };
    match append.await {
        Ok(duplicates) => {
            let new_count = count.saturating_sub(u64::from(duplicates));
            let metrics = &shard.ctx.metrics;
            metrics.dispatched_records.inc_by(new_count);
            if let Some(age_ms) = oldest_seq.and_then(|seq| dispatcher.age_of_record_ms(seq)) {
                let age = Duration::from_millis(age_ms).as_secs_f64();
                metrics.dispatch_lag_seconds.observe(age);
            }
            SendOutcome::Appended
        }
        Err(error) => {
            tracing::debug!(key = %batch.key, to = %batch.to, %error, "a dispatch is tried again");
            let retry_after_ms = error
                .fault()
                .map_or(0, |fault| u64::from(fault.retry_after_ms));

            let has_partition_failed = error.code() == Some(ErrorCode::Closed);
            if has_partition_failed {
                failed_partitions::avoid_until_it_works(shard, batch.key);
            }

            // The log may have failed in writing this very batch, unless its owner says otherwise.
            let may_be_written =
                has_partition_failed && error.subcode() != Some(Subcode::PartitionFailed);
            let may_be_stored = error.outcome_unknown() || may_be_written;
            SendOutcome::Again {
                retry_after_ms,
                may_be_stored,
            }
        }
    }
}

/// A batch is unsent while it waits for a connection, and so is free for a detour.
async fn connect_unless_suspect(shard: &Shard, owner: &NodeId) -> Result<(), WireError> {
    let member = shard.applied_metadata().members.get(owner).cloned();
    let Some(member) = member.filter(|_| *owner != shard.ctx.id) else {
        return Ok(());
    };

    let is_suspect = |suspects: &Suspects| suspects.contains(owner);
    let connecting = pin!(peers::peer_of(&shard.pool, &member));
    match select(connecting, pin!(shard.pool.until_suspects(&is_suspect))).await {
        Either::Left((connected, _)) => connected.map(drop),
        Either::Right(_) => Err(faults::owner_is_silent(owner).into()),
    }
}

impl Shard {
    /// Appends records of one origin at a partition's owner, which drops duplicates. Returns the
    /// log's end and the number of duplicates.
    pub(crate) async fn append_at_owner(
        &self,
        owner: &NodeId,
        copy: CopyId,
        wal: WalId,
        records: &[(WalSeq, RecordRef<'_>)],
    ) -> Result<(Offset, u32), WireError> {
        let CopyId { key, epoch } = copy;
        if *owner == self.ctx.id {
            let request = |answer| ShardAppendRequest::Dispatched {
                key,
                epoch,
                wal,
                records: WalSequencedBatch::from_wal_records(records),
                answer,
            };
            let reply = self.channel_of(key).send_and_await_reply(request).await;
            return reply
                .unwrap_or_else(|_| Err(faults::internal("append", "its shard has not answered")))
                .map_err(WireError::Fault);
        }

        let state = self.ctx.applied_metadata();
        let member = state
            .members
            .get(owner)
            .ok_or_else(|| WireError::Fault(faults::not_owner(&state, key)))?;
        let (appended, is_full) = peers::append_wal_records(
            &self.pool,
            member,
            copy,
            wal,
            records,
            Duration::from_millis(PEER_APPEND_TIMEOUT_MS),
        )
        .await?;

        self.note_owners_delay_limit(key, member, is_full);
        Ok(appended)
    }
}
