//! The interface between nodes: Raft, metadata, dispatch and views.
//!
//! Invariants: every body and batch is bounded before it is copied. What the control core answers
//! is in [`narad_control::calls`].

mod copy_session;
mod watch;

use crate::api::gate::CallLimiter;
use crate::api::moves;
use narad_base::faults::{Quantity, check_size_limit};
use narad_base::messages::{
    MoveStepRequest, PartitionStat, PeerIdentity, ShardAppendRequest, WalSequencedBatch,
};
use narad_base::methods;
use narad_base::methods::RpcResult;
use narad_base::{faults, task};
use narad_control::calls::ControlCalls;
use narad_control::control_methods;
use narad_core::ids::{CopyId, Epoch, PartitionKey, TopicId, WalId, WalSeq};
use narad_core::plural::count_with_noun;
use narad_core::retention::Retention;
use narad_schema::peer_capnp::{partition_stat, peer};
use narad_shard::Shard;
use narad_shard::consumers::watched::PeerWatch;
use narad_shard::limits::RECORD_MEMORY_OVERHEAD_BYTES;
use narad_shard::upkeep::commands;
use narad_shard::upkeep::describe::local_topic_stats;
use narad_wire::convert::{
    list_len, read_partition_key, record_refs, write_backlog, write_expiring,
};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::limits::{BATCH_MAX_BYTES, BATCH_MAX_RECORDS};
use narad_wire::rpc::{ConnectionState, MemoryShare};
use std::rc::Rc;

/// The RPC server for node-to-node calls from one connected peer.
pub(crate) struct PeerServer {
    pub(crate) shard: Rc<Shard>,
    pub(crate) gate: CallLimiter,
    connection: ConnectionState,
    calls: ControlCalls,
    watched: Rc<PeerWatch>,
}

impl PeerServer {
    /// Creates the server for one peer's connection.
    pub(crate) fn new(shard: Rc<Shard>, sender: PeerIdentity, connection: ConnectionState) -> Self {
        // Without TLS, using the peer interface is what distinguishes a node from a client.
        connection
            .account()
            .inspect(|account| account.is_privileged.set(true));
        tracing::debug!(?sender, "a peer connects");
        Self {
            calls: ControlCalls::new(shard.ctx.clone(), sender),
            shard,
            gate: CallLimiter::new(),
            watched: Rc::default(),
            connection,
        }
    }

    /// Appends records that another node's dispatcher sends from its ingress WAL.
    async fn append_call(
        &self,
        params: peer::AppendParams,
        results: &mut peer::AppendResults,
    ) -> RpcResult {
        let (key, epoch, wal, records) = read_append(&params)?;
        drop(params);

        let cost_bytes =
            records.batch.bytes() + (records.seqs.len() + 1) * RECORD_MEMORY_OVERHEAD_BYTES;
        let reservation = self
            .connection
            .charge(MemoryShare::Requests, cost_bytes as u64);
        let _permit = self.gate.acquire_call_permit().await?;

        let shard = self.shard.clone();
        // Run in a separate task, so that the whole batch is appended even if the sender
        // disconnects.
        let appending = task::spawn_detached_and_wait("a dispatched append", async move {
            let _reservation = reservation;
            shard
                .channel_of(key)
                .send_and_await_reply(|answer| ShardAppendRequest::Dispatched {
                    key,
                    epoch,
                    wal,
                    records,
                    answer,
                })
                .await
                .ok()
        });
        // Without an answer the batch may be stored, so the error must not read as a refusal.
        let (end, duplicates) = appending
            .await
            .flatten()
            .unwrap_or_else(|| Err(faults::internal("append", "its task ended early")))?;

        results.get().set_end(end.0);
        results.get().set_duplicates(duplicates);
        let is_full = self.shard.ctx.full_of_delays.refusal_if_full(key).is_some();
        results.get().set_full_of_delays(is_full);
        Ok(())
    }
}

type Batch = (PartitionKey, Epoch, WalId, WalSequencedBatch);

fn read_append(params: &peer::AppendParams) -> Result<Batch, WireFault> {
    let params = params.get()?;
    let key = read_partition_key(params.get_partition()?);
    let seqs = params.get_seqs()?;
    let list = params.get_records()?;

    check_size_limit(
        Quantity::BATCH_RECORDS,
        list.len() as usize,
        BATCH_MAX_RECORDS,
    )?;
    if seqs.len() != list.len() {
        return Err(faults::invalid(
            format!(
                "{} for {}",
                count_with_noun(seqs.len(), "sequence", "sequences"),
                count_with_noun(list.len(), "record", "records")
            ),
            "send one sequence a record",
        ));
    }

    let mut records = Vec::with_capacity(list.len() as usize);
    let mut batch_bytes = 0usize;
    let mut last_seq = WalSeq(0);
    let mut extras = Vec::new();
    let wire_records = record_refs(list, &mut extras).map_err(WireFault::malformed)?;
    for (seq, record) in seqs.iter().zip(wire_records) {
        if seq <= last_seq.0 {
            return Err(faults::invalid(
                format!("sequence {seq} does not come after {last_seq}"),
                "send the records in ascending order of their sequences, from 1",
            ));
        }
        last_seq = WalSeq(seq);
        batch_bytes = batch_bytes.saturating_add(record.bytes());
        check_size_limit(Quantity::BATCH_BYTES, batch_bytes, BATCH_MAX_BYTES)?;
        records.push((last_seq, record));
    }

    Ok((
        key,
        Epoch(params.get_epoch()),
        WalId(params.get_wal()),
        WalSequencedBatch::from_wal_records(&records),
    ))
}

impl Drop for PeerServer {
    fn drop(&mut self) {
        tracing::debug!(sender = ?self.calls.sender, "a peer's connection ended");
    }
}

impl std::ops::Deref for PeerServer {
    type Target = ControlCalls;

    fn deref(&self) -> &ControlCalls {
        &self.calls
    }
}

impl peer::Server for PeerServer {
    control_methods!();

    methods! { peer:
        append [Append] => Self::append_call,
        relay [Relay] => relay,
        open_copy => copy_session::open,
        refresh_copy => copy_session::refresh,
        check_prefix => copy_session::check_prefix,
        recheck => copy_session::recheck,
        freeze => copy_session::freeze,
        renew_freeze => copy_session::renew,
        close_copy => copy_session::close,
        lease_update => copy_session::lease_update,
        serves => serves,
        local_moves => local_moves,
        local_partitions => local_partitions,
        queue_order => queue_order,
        watch => watch::call,
    }
}

/// Appends records that another node offers to their owner directly.
async fn relay(
    server: &PeerServer,
    params: peer::RelayParams,
    results: &mut peer::RelayResults,
) -> RpcResult {
    let (key, batch) = read_relay(params)?;

    let count = batch.len();
    let cost_bytes = batch.bytes() + (count + 1) * RECORD_MEMORY_OVERHEAD_BYTES;
    let reservation = server
        .connection
        .charge(MemoryShare::Requests, cost_bytes as u64);
    let _permit = server.gate.acquire_call_permit().await?;

    let is_full = || server.ctx().full_of_delays.refusal_if_full(key).is_some();
    // An empty batch only learns whether the partition is full of delayed records.
    if count == 0 {
        results.get().set_full_of_delays(is_full());
        return Ok(());
    }

    let shard = server.shard.clone();
    let appended = task::finish_even_if_cancelled("a relayed append", async move {
        let _reservation = reservation;
        shard.append_relayed(key, batch).await
    });
    let appended = appended.await?;

    results.get().set_full_of_delays(is_full());
    let mut slots = results.get().init_slots(list_len(count));
    for index in 0..list_len(count) {
        let slot = appended.offset_of_record(index as usize);
        let mut wire_slot = slots.reborrow().get(index);
        wire_slot.set_offset(slot.offset.0);
        wire_slot.set_duplicate(slot.is_duplicate);
    }
    Ok(())
}

fn read_relay(
    params: peer::RelayParams,
) -> Result<(PartitionKey, narad_storage::Batch), WireFault> {
    let key = read_partition_key(params.get()?.get_partition()?);
    let list = params.get()?.get_records()?;
    let mut extras = Vec::new();
    check_size_limit(
        Quantity::BATCH_RECORDS,
        list.len() as usize,
        BATCH_MAX_RECORDS,
    )?;
    let records = record_refs(list, &mut extras).map_err(WireFault::malformed)?;
    let bytes = records.iter().map(|record| record.bytes()).sum();
    check_size_limit(Quantity::BATCH_BYTES, bytes, BATCH_MAX_BYTES)?;
    Ok((key, records.into_iter().collect()))
}

async fn serves(
    server: &PeerServer,
    params: peer::ServesParams,
    results: &mut peer::ServesResults,
) -> RpcResult {
    let params = params.get()?;
    let copy = CopyId {
        key: read_partition_key(params.get_partition()?),
        epoch: Epoch(params.get_epoch()),
    };
    let request = |answer| MoveStepRequest::Serves { copy, answer };
    let serves = server
        .shard
        .channel_of(copy.key)
        .send_and_await_reply(request)
        .await?;
    results.get().set_serves(serves);
    Ok(())
}

async fn local_moves(
    server: &PeerServer,
    _: peer::LocalMovesParams,
    results: &mut peer::LocalMovesResults,
) -> RpcResult {
    let view = moves::inbound_moves(server.ctx()).await;
    let json = serde_json::to_vec(&view).map_err(|e| faults::internal("moves", e))?;
    results.get().set_moves(&json);
    Ok(())
}

async fn queue_order(
    server: &PeerServer,
    params: peer::QueueOrderParams,
    results: &mut peer::QueueOrderResults,
) -> RpcResult {
    let order = serde_json::from_slice(params.get()?.get_order()?).map_err(|error| {
        WireFault::new(
            ErrorCode::Unsupported,
            format!("this command is not known: {error}"),
        )
        .hint("upgrade this node")
    })?;
    let _permit = server.gate.acquire_call_permit().await?;
    let outcome = commands::run_on_all_shards(server.ctx(), &order).await?;
    let json = serde_json::to_vec(&outcome).map_err(|e| faults::internal("a command", e))?;
    results.get().set_outcome(&json);
    Ok(())
}

async fn local_partitions(
    server: &PeerServer,
    params: peer::LocalPartitionsParams,
    results: &mut peer::LocalPartitionsResults,
) -> RpcResult {
    let params = params.get()?;
    let topic = TopicId(params.get_topic());
    let retention = Retention {
        ms: params.get_retention_ms(),
        bytes: params.get_retention_bytes(),
    };
    let stats = local_topic_stats(server.ctx(), (topic.0 != 0).then_some(topic), retention).await;

    let mut counts = results
        .get()
        .init_undispatched(list_len(stats.undispatched.len()));
    for (index, (topic, records)) in (0u32..).zip(stats.undispatched) {
        let mut count = counts.reborrow().get(index);
        count.set_topic(topic.0);
        count.set_records(records);
    }

    let (open, unopened): (Vec<_>, Vec<_>) = stats
        .partitions
        .into_iter()
        .partition(|stat| stat.figures.is_some());
    write_stats(results.get().init_partitions(list_len(open.len())), &open);
    write_stats(
        results.get().init_unopened(list_len(unopened.len())),
        &unopened,
    );
    Ok(())
}

fn write_stats(
    mut list: capnp::struct_list::Builder<'_, partition_stat::Owned>,
    stats: &[PartitionStat],
) {
    for (index, stat) in (0u32..).zip(stats) {
        let mut entry = list.reborrow().get(index);
        let figures = stat.figures.unwrap_or_default();
        entry.set_topic(stat.copy.key.topic.0);
        entry.set_index(stat.copy.key.partition.0);
        entry.set_epoch(stat.copy.epoch.0);
        entry.set_start(figures.start.0);
        entry.set_hwm(figures.hwm.0);
        entry.set_frontier(figures.frontier.0);
        entry.set_bytes(figures.bytes);
        narad_wire::write_fields!(entry.reborrow(), stat; failure, lags[lag]);
        entry.set_segments(figures.segments);
        entry.set_failures(figures.failures);
        if let Some(expiring) = figures.expiring {
            write_expiring(entry.reborrow().init_expiring(), expiring);
        }
        write_backlog(entry.init_backlog(), &figures.backlog);
    }
}
