//! RPC handlers for produce, consume, settle and replay.
//!
//! A handler drops its message before it waits, so that only counted memory is held.

use super::record_writer::RecordWriter;
use crate::api::Api;
use crate::api::disk_wait::Patience;
use crate::api::records::{ConsumeCallParams, ParsedProduceRequest};
use narad_base::faults::{self, Quantity};
use narad_base::messages::{
    LeaseRef, LeaseRequest, ReplayBatch, ReplayRange, Settle, SettleAction,
};
use narad_base::methods::RpcResult;
use narad_core::consumers::LeaseHolderHash;
use narad_core::ids::{NodeId, Nonce, Offset, PartitionIndex, WallMs};
use narad_core::overload::CallTimeout;
use narad_schema::client_capnp::{lease, lease_result, node};
use narad_shard::consumers::LeasedRecords;
use narad_shard::consumers::owners::SettleResults;
use narad_shard::placed::ProducedRecordOutcome;
use narad_wire::convert::{list_len, record_refs, write_fault};
use narad_wire::error::WireFault;
use narad_wire::limits::BATCH_MAX_RECORDS;
use narad_wire::rpc::results_message_bytes;
use narad_wire::rpc::{deliveries_message_bytes, with_message_capacity};

pub(super) async fn produce(
    api: &Api,
    params: node::ProduceParams,
    results: &mut node::ProduceResults,
) -> RpcResult {
    let (request, patience) = read_produce(params)?;
    let placed = api.produce(request, Some(patience)).await?;
    fill_placed(
        with_message_capacity(results_message_bytes(placed.len()), || results.get()),
        &placed,
    );
    Ok(())
}

/// Handles the `produceFull` RPC, whose parameters and results are those of `produce`.
pub(super) async fn produce_full(
    api: &Api,
    params: node::ProduceFullParams,
    results: &mut node::ProduceFullResults,
) -> RpcResult {
    let (request, patience) = read_produce(node::ProduceParams::new(params.hook))?;
    let placed = api.produce(request, Some(patience)).await?;
    let answer = with_message_capacity(results_message_bytes(placed.len()), || results.hook.get());
    fill_placed(answer?.get_as()?, &placed);
    Ok(())
}

pub(super) fn parse_optional_partition(index: i32) -> Result<Option<PartitionIndex>, WireFault> {
    Ok(match index {
        -1 => None,
        index => Some(PartitionIndex(u32::try_from(index).map_err(|_| {
            faults::invalid(
                format!("partition {index} is negative"),
                "name an index from 0, or -1 to let the node choose",
            )
        })?)),
    })
}

fn read_produce(
    params: node::ProduceParams,
) -> Result<(ParsedProduceRequest, Patience<'static>), WireFault> {
    let params = params.get()?;
    let partition = parse_optional_partition(params.get_partition())?;
    let list = params.get_records()?;
    let mut extras = Vec::new();
    faults::check_size_limit(
        Quantity::BATCH_RECORDS,
        list.len() as usize,
        BATCH_MAX_RECORDS,
    )?;
    let records = record_refs(list, &mut extras).map_err(WireFault::malformed)?;
    let request = ParsedProduceRequest::new(
        params.get_topic()?.to_string()?,
        records,
        partition,
        params.get_hops(),
    )?;

    let timeout = match params.get_timeout_ms() {
        0 => CallTimeout::Assumed,
        ms => CallTimeout::Stated(ms.into()),
    };
    let socket = None;
    Ok((request, Patience { timeout, socket }))
}

pub(super) async fn consume(
    api: &Api,
    message: node::ConsumeParams,
    results: &mut node::ConsumeResults,
) -> RpcResult {
    let params = message.get()?;
    let visibility_ms = params.get_visibility_ms();
    let request = ConsumeCallParams {
        topic: params.get_topic()?.to_string()?,
        until_unreached: params.get_until_unreached(),
        wait_ms: params.get_wait_ms(),
        consumer: params.get_consumer()?.to_string()?,
        options: LeaseRequest {
            max_records: params.get_max_records() as usize,
            ahead: params.get_ahead() as usize,
            max_bytes: params.get_max_bytes() as usize,
            visibility_ms,
            partition: parse_optional_partition(params.get_partition())?,
            local_only: params.get_local_only(),
            holder: LeaseHolderHash(params.get_holder()),
            runs: params.get_runs(),
            redrive: params.get_redrive(),
            below: Some(Offset(params.get_below())).filter(|below| below.0 != 0),
            turn_ceiling: u32::try_from(params.get_turn_ceiling()).ok(),
            ..LeaseRequest::default()
        },
    };

    let acks = read_leases(params.get_acks()?)?;
    // A long poll must not keep the request's buffer.
    drop(message);

    let mut ack_results = Vec::new();
    if !acks.is_empty() {
        let local_only = true;
        ack_results = api
            .settle_or_extend_leases(&request.topic, Settle::Ack.into(), acks, local_only, "")
            .await?;
    }

    let options = request.options;
    let leased = match api.consume(request).await {
        // An error would hide that the acks succeeded. The client's next consume gets the error.
        Err(_) if !ack_results.is_empty() => None,
        leased => Some(leased?),
    };

    let response_bytes = leased.as_ref().map_or(0, LeasedRecords::rpc_response_bytes)
        + results_message_bytes(ack_results.len());
    let deliveries = leased.as_ref().map_or(&[][..], |leased| &leased.records);
    let records = deliveries.iter().map(|delivered| &delivered.record);
    let (mut answer, writer) = RecordWriter::begin(records, response_bytes, || results.get());

    if !ack_results.is_empty() {
        fill_settled(
            answer.reborrow().init_acked(list_len(ack_results.len())),
            &ack_results,
        );
    }
    if let Some(leased) = leased {
        let unreached = api.unreached_owners(leased.topic, options);
        if !unreached.is_empty() {
            answer.set_unreached(&Vec::from_iter(unreached.iter().map(NodeId::as_str))[..])?;
        }
        if leased.records.is_empty() {
            answer.set_condition(api.ctx().condition());
        }
        if let Some(offer) = leased.offer {
            answer.set_turn_level(offer.level);
            answer.set_turn_keys(offer.keys);
        }
        fill_leased(answer, writer, leased, api, visibility_ms);
    }
    Ok(())
}

/// Shared code of the ack, nack and similar RPCs, whose generated types differ but have the same
/// fields.
macro_rules! settle {
    ($api:ident, $message:ident, $results:ident, $verdict:expr, $consumer:expr) => {{
        let params = $message.get()?;
        let topic = params.get_topic()?.to_string()?;
        let leases = read_leases(params.get_leases()?)?;
        let local_only = params.get_local_only();
        drop($message);
        let settled = $api
            .settle_or_extend_leases(&topic, $verdict, leases, local_only, $consumer)
            .await?;
        let list = $results.get().init_results(list_len(settled.len()));
        fill_settled(list, &settled);
        Ok(())
    }};
}

pub(super) async fn ack(
    api: &Api,
    params: node::AckParams,
    results: &mut node::AckResults,
) -> RpcResult {
    let how = match params.get()?.get_in_time() {
        true => Settle::AckInTime,
        false => Settle::Ack,
    };
    settle!(api, params, results, how.into(), "")
}

pub(super) async fn nack(
    api: &Api,
    params: node::NackParams,
    results: &mut node::NackResults,
) -> RpcResult {
    let is_unread = params.get()?.get_unread();
    let is_unconfirmed = params.get()?.get_unconfirmed();
    let delay_ms = params.get()?.get_delay_ms().into();
    let how = match (is_unread, delay_ms) {
        (false, _) if is_unconfirmed => {
            return Err(faults::invalid(
                "unconfirmed requires unread",
                "set both or neither",
            ));
        }
        (false, delay_ms) => Settle::Nack { delay_ms },
        (true, 0) if is_unconfirmed => Settle::Abandon,
        (true, 0) => Settle::Undeliver,
        (true, _) => {
            return Err(faults::invalid(
                "unread records take no delay",
                "set delayMs to 0",
            ));
        }
    };

    let reason = String::from_utf8_lossy(params.get()?.get_reason()?.as_bytes());
    let detail = String::from_utf8_lossy(params.get()?.get_detail()?.as_bytes());
    let verdict = SettleAction::new(how, &reason, &detail)?;
    settle!(api, params, results, verdict, "")
}

pub(super) async fn postpone(
    api: &Api,
    params: node::PostponeParams,
    results: &mut node::PostponeResults,
) -> RpcResult {
    let delay_ms = params.get()?.get_delay_ms().into();
    let verdict = Settle::Postpone { delay_ms }.into();
    settle!(api, params, results, verdict, "")
}

pub(super) async fn reject(
    api: &Api,
    params: node::RejectParams,
    results: &mut node::RejectResults,
) -> RpcResult {
    let reason = String::from_utf8_lossy(params.get()?.get_reason()?.as_bytes());
    let detail = String::from_utf8_lossy(params.get()?.get_detail()?.as_bytes());
    let verdict = SettleAction::new(Settle::Reject, &reason, &detail)?;
    settle!(api, params, results, verdict, "")
}

pub(super) async fn extend(
    api: &Api,
    params: node::ExtendParams,
    results: &mut node::ExtendResults,
) -> RpcResult {
    let visibility_ms = params.get()?.get_visibility_ms().into();
    let consumer = params.get()?.get_consumer()?.to_string()?;
    let verdict = Settle::Extend { visibility_ms }.into();
    settle!(api, params, results, verdict, &consumer)
}

pub(super) async fn replay(
    api: &Api,
    message: node::ReplayParams,
    results: &mut node::ReplayResults,
) -> RpcResult {
    let params = message.get()?;
    let range = ReplayRange {
        partition: PartitionIndex(params.get_partition()),
        from: Offset(params.get_from()),
        from_time: WallMs(params.get_from_time_ms()),
        to: Offset(params.get_to()),
        waiting_only: params.get_waiting_only(),
        max_records: params.get_max_records() as usize,
        max_bytes: params.get_max_bytes() as usize,
    };
    let topic = params.get_topic()?.to_string()?;
    let local_only = params.get_local_only();
    let wait_ms = params.get_wait_ms();
    drop(message);
    let batch = api
        .replay_or_wait(&topic, range, local_only, wait_ms)
        .await?;
    let room = deliveries_message_bytes(batch.records.len(), batch.bytes());
    let records = batch.records.iter().map(|(_, record)| record);
    let (answer, writer) = RecordWriter::begin(records, room, || results.get());
    fill_replay(answer, writer, &batch);
    Ok(())
}

/// Writes each produced record's outcome into the RPC response.
fn fill_placed(builder: node::produce_results::Builder<'_>, placed: &[ProducedRecordOutcome]) {
    let mut results = builder.init_results(list_len(placed.len()));
    for (index, outcome) in (0u32..).zip(placed) {
        let mut result = results.reborrow().get(index);
        match outcome {
            ProducedRecordOutcome::Committed {
                partition,
                offset,
                is_duplicate,
            } => {
                let mut committed = result.init_committed();
                committed.set_partition(partition.0);
                committed.set_offset(offset.0);
                committed.set_duplicate(*is_duplicate);
            }
            ProducedRecordOutcome::Accepted => result.set_accepted(()),
            ProducedRecordOutcome::Refused(fault) => write_fault(result.init_error(), fault),
        }
    }
}

/// Writes the leased records into the response. Until the client releases the receipt or the
/// response, a disconnect returns the leases.
fn fill_leased(
    mut builder: node::consume_results::Builder<'_>,
    mut writer: RecordWriter,
    got: LeasedRecords,
    api: &Api,
    visibility_ms: u32,
) {
    if !got.guard.is_empty() {
        builder.set_receipt(api.receipts.issue(got.guard, visibility_ms));
    }
    let mut list = builder.init_records(list_len(got.records.len()));
    for (index, delivered) in (0u32..).zip(&got.records) {
        let mut delivery = list.reborrow().get(index);
        delivery.set_deliveries(delivered.deliveries);
        delivery.set_alone(delivered.alone);
        delivery.set_first_ms(delivered.first.unwrap_or_default().0);
        delivery.set_topic_id(got.topic.0);
        let mut lease = delivery.reborrow().init_lease();
        lease.set_partition(delivered.lease.partition.0);
        lease.set_offset(delivered.lease.offset.0);
        lease.set_nonce(delivered.lease.nonce.0);
        writer.write(delivery.init_record(), &delivered.record);
    }
}

fn read_leases(
    list: capnp::struct_list::Reader<'_, lease::Owned>,
) -> Result<Vec<LeaseRef>, WireFault> {
    let count = list.len() as usize;
    if count > BATCH_MAX_RECORDS {
        return Err(faults::too_large(
            Quantity::In("leases", "call"),
            count,
            BATCH_MAX_RECORDS,
        ));
    }
    Ok(list
        .iter()
        .map(|lease| LeaseRef {
            partition: PartitionIndex(lease.get_partition()),
            offset: Offset(lease.get_offset()),
            nonce: Nonce(lease.get_nonce()),
        })
        .collect())
}

/// Writes the result of settling each lease into the RPC response.
fn fill_settled(
    mut builder: capnp::struct_list::Builder<'_, lease_result::Owned>,
    settled: &SettleResults,
) {
    for (index, result) in (0u32..).zip(settled) {
        let mut entry = builder.reborrow().get(index);
        match result {
            Ok(()) => entry.set_ok(()),
            Err(fault) => write_fault(entry.init_error(), fault),
        }
    }
}

/// Writes a batch of replayed records into the RPC response.
fn fill_replay(
    mut builder: node::replay_results::Builder<'_>,
    mut writer: RecordWriter,
    batch: &ReplayBatch,
) {
    builder.set_next(batch.next.0);
    builder.set_start(batch.start.0);
    builder.set_hwm(batch.hwm.0);
    builder.set_skipped(batch.skipped);
    builder.set_topic_id(batch.topic_id);
    let mut list = builder.init_records(list_len(batch.records.len()));
    for (index, (offset, record)) in (0u32..).zip(&batch.records) {
        let mut entry = list.reborrow().get(index);
        entry.set_offset(offset.0);
        writer.write(entry.init_record(), record);
    }
}
