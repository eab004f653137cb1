//! Calls to other nodes.
//!
//! Invariants: every call has a deadline; a broken connection is dropped from the pool; a lost
//! answer is reported as unknown, never as a refusal.

use crate::placed::ProducedRecordOutcome;
use crate::probes::WatchedPool;
use narad_base::messages::commands::{QueueCommandOutcome, QueueCommandRequest};
use narad_base::messages::{
    DeliveredRecord, LeaseRef, LeaseRequest, ReplayBatch, ReplayRange, Settle, SettleAction,
};
use narad_core::dedup::AssignedOffset;
use narad_core::ids::{
    CopyId, Nonce, Offset, PartitionIndex, PartitionKey, TopicId, WalId, WalSeq, WallMs,
};
use narad_core::leases::{LeaseSyncRequest, LeaseTableUpdate};
use narad_core::meta::Member;
use narad_core::plural::count_with_noun;
use narad_core::record::{Record, RecordRef};
use narad_core::turns::Offer;
use narad_core::watch::{CallId, Subject};
use narad_schema::client_capnp::{node, receipt};
use narad_schema::peer_capnp::{peer, watch_subject};
use narad_storage::Batch;
use narad_storage::format::update::decode_update;
use narad_wire::client::MovesView;
use narad_wire::convert::{
    check, list_len, read_fault, read_record, write_partition_key, write_record,
};
use narad_wire::error::{WireError, WireFault};
use narad_wire::rpc::{call, records_message_bytes, with_message_capacity};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

/// Sends a request and reads its answer, unless that has an error. A lost connection is dropped
/// from the pool. A long poll says for how long the peer may keep it.
macro_rules! ask {
    ($pool:ident, $member:ident, $deadline:ident, $request:ident, |$answer:ident| $read:expr) => {
        ask!($pool, $member, $deadline, $request, 0, |$answer| $read)
    };
    ($pool:ident, $member:ident, $deadline:ident, $request:ident, $wait_ms:expr, |$answer:ident| $read:expr) => {{
        let watched = $pool.watch_call(&$member.id, $wait_ms);
        let asked = call($deadline, $request.send(), |$answer| {
            check($answer.has_error(), $answer.get_error())?;
            $read
        });

        let outcome = asked.await;
        if outcome.as_ref().is_err_and(WireError::connection_lost) {
            $pool.connections.failed(&$member.addr);
        }
        watched.end(outcome.as_ref().err());
        outcome
    }};
}

mod stats;

pub(crate) use stats::fetch_topic_stats;

pub(crate) async fn peer_of(
    pool: &WatchedPool,
    member: &Member,
) -> Result<peer::Client, WireError> {
    connect(
        pool,
        member,
        pin!(pool.connections.peer(&member.id, &member.addr)),
    )
    .await
}

async fn node_of(pool: &WatchedPool, member: &Member) -> Result<node::Client, WireError> {
    connect(
        pool,
        member,
        pin!(pool.connections.member(&member.id, &member.addr)),
    )
    .await
}

/// Watches an attempt to connect like a call. A connection from the pool says nothing of its peer.
async fn connect<T>(
    pool: &WatchedPool,
    member: &Member,
    mut connecting: impl Future<Output = Result<T, WireError>> + Unpin,
) -> Result<T, WireError> {
    let at_once = futures::poll!(&mut connecting);
    if let Poll::Ready(Ok(pooled)) = at_once {
        return Ok(pooled);
    }

    let watched = pool.watch_call(&member.id, 0);
    let outcome = match at_once {
        Poll::Ready(failure) => failure,
        Poll::Pending => connecting.await,
    };
    watched.end(outcome.as_ref().err());
    outcome
}

/// Asks another node whether it serves a partition at the given ownership epoch.
pub(crate) async fn ask_if_serving_partition(
    pool: &WatchedPool,
    member: &Member,
    copy: CopyId,
    deadline: Duration,
) -> Result<bool, WireError> {
    let mut request = peer_of(pool, member).await?.serves_request();
    write_partition_key(request.get().init_partition(), copy.key);
    request.get().set_epoch(copy.epoch.0);
    ask!(pool, member, deadline, request, |answer| {
        Ok(answer.get_serves())
    })
}

/// The next changes of a moving partition's lease table, from its source.
pub(crate) async fn fetch_lease_changes(
    pool: &WatchedPool,
    member: &Member,
    copy: CopyId,
    bulk_token: u64,
    at: LeaseSyncRequest,
    deadline: Duration,
) -> Result<LeaseTableUpdate, WireError> {
    let mut request = peer_of(pool, member).await?.lease_update_request();
    let mut params = request.get();
    write_partition_key(params.reborrow().init_partition(), copy.key);
    params.set_epoch(copy.epoch.0);
    params.set_bulk_token(bulk_token);
    narad_wire::write_fields!(params, at; stream, seq, applied, handover);
    ask!(pool, member, deadline, request, |answer| {
        decode_update(answer.get_update()?).map_err(|error| WireError::Protocol {
            message: error.to_string(),
        })
    })
}

/// Appends dispatched records at their owner. Returns the log's end and the number of duplicates,
/// and whether the partition is full of delayed records.
pub(crate) async fn append_wal_records(
    pool: &WatchedPool,
    member: &Member,
    copy: CopyId,
    wal: WalId,
    records: &[(WalSeq, RecordRef<'_>)],
    deadline: Duration,
) -> Result<((Offset, u32), bool), WireError> {
    let record_sizes = records.iter().map(|(_, record)| record.bytes());
    // Each record also takes eight bytes for its WAL sequence number.
    let message_bytes = records_message_bytes(
        records.len(),
        record_sizes.sum::<usize>() + 8 * records.len(),
    );
    let peer = peer_of(pool, member).await?;
    let mut request = with_message_capacity(message_bytes, || peer.append_request());

    {
        let mut params = request.get();
        write_partition_key(params.reborrow().init_partition(), copy.key);
        params.set_epoch(copy.epoch.0);
        params.set_wal(wal.0);
        let mut seqs = params.reborrow().init_seqs(list_len(records.len()));
        for (index, (seq, _)) in (0u32..).zip(records) {
            seqs.set(index, seq.0);
        }
        let mut list = params.init_records(list_len(records.len()));
        for (index, (_, record)) in (0u32..).zip(records) {
            write_record(list.reborrow().get(index), *record);
        }
    }

    ask!(pool, member, deadline, request, |answer| {
        let appended = (Offset(answer.get_end()), answer.get_duplicates());
        Ok((appended, answer.get_full_of_delays()))
    })
}

/// Checks that a node responds, with a request that has no side effects.
pub(crate) async fn ping(
    pool: &WatchedPool,
    member: &Member,
    deadline: Duration,
) -> Result<(), WireError> {
    let request = node_of(pool, member).await?.info_request();
    let _watched = pool.watch_call(&member.id, 0);
    call(deadline, request.send(), |_| Ok(())).await
}

/// Sends validated records to their partition's owner. Returns each record's offset, and whether
/// the partition is full of delayed records.
pub(crate) async fn relay_records_to_owner(
    pool: &WatchedPool,
    member: &Member,
    key: PartitionKey,
    records: &Batch,
    deadline: Duration,
) -> Result<(Vec<AssignedOffset>, bool), WireError> {
    let peer = peer_of(pool, member).await?;
    let count = records.len();
    let mut request = with_message_capacity(records_message_bytes(count, records.bytes()), || {
        peer.relay_request()
    });

    write_partition_key(request.get().init_partition(), key);
    let mut list = request.get().init_records(list_len(count));
    for (index, record) in (0u32..).zip(records.iter()) {
        write_record(list.reborrow().get(index), record);
    }

    ask!(pool, member, deadline, request, |answer| {
        let slots = answer.get_slots()?;
        if slots.len() as usize != count {
            let message = format!(
                "{} for {}",
                count_with_noun(slots.len(), "slot", "slots"),
                count_with_noun(count, "record", "records")
            );
            return Err(WireError::Protocol { message });
        }
        let slots = slots.iter().map(|slot| AssignedOffset {
            offset: Offset(slot.get_offset()),
            is_duplicate: slot.get_duplicate(),
        });
        Ok((slots.collect(), answer.get_full_of_delays()))
    })
}

/// Records forwarded to another node, which stores them as if they had been produced there.
pub(crate) struct ForwardedProduce<'a> {
    pub(crate) topic: &'a str,
    /// The partition that the client named.
    pub(crate) named: Option<PartitionIndex>,
    pub(crate) records: &'a [Record],
    /// How many nodes have forwarded the records, this one included.
    pub(crate) hops: u8,
    /// How much longer their producer waits, if that is known.
    pub(crate) timeout_ms: Option<u64>,
}

/// Forwards records to a node, and returns one outcome for each.
pub(crate) async fn forward_produce(
    pool: &WatchedPool,
    member: &Member,
    produce: ForwardedProduce<'_>,
    deadline: Duration,
) -> Result<Vec<ProducedRecordOutcome>, WireError> {
    let ForwardedProduce {
        topic,
        named,
        records,
        hops,
        timeout_ms,
    } = produce;

    let record_sizes = records.iter().map(|record| record.bytes());
    let message_bytes = records_message_bytes(records.len(), record_sizes.sum());
    let node = node_of(pool, member).await?;
    let mut request = with_message_capacity(message_bytes, || node.produce_request());

    {
        let mut params = request.get();
        params.set_topic(topic);
        params.set_hops(hops);
        if let Some(timeout_ms) = timeout_ms {
            params.set_timeout_ms(timeout_ms.clamp(1, deadline.as_millis() as u64) as u32);
        }
        // No topic has as many as `i32::MAX` partitions.
        let partition = named.map_or(-1, |index| i32::try_from(index.0).unwrap_or(i32::MAX));
        params.set_partition(partition);
        let mut list = params.init_records(list_len(records.len()));
        for (index, record) in (0u32..).zip(records) {
            write_record(list.reborrow().get(index), record.as_ref());
        }
    }

    ask!(pool, member, deadline, request, |answer| {
        answer.get_results()?.iter().map(read_placed).collect()
    })
}

fn read_placed(
    result: narad_schema::client_capnp::produce_result::Reader<'_>,
) -> Result<ProducedRecordOutcome, WireError> {
    use narad_schema::client_capnp::produce_result::Which;
    Ok(match result.which()? {
        Which::Committed(committed) => ProducedRecordOutcome::Committed {
            partition: PartitionIndex(committed.get_partition()),
            offset: Offset(committed.get_offset()),
            is_duplicate: committed.get_duplicate(),
        },
        Which::Accepted(()) => ProducedRecordOutcome::Accepted,
        Which::Error(fault) => ProducedRecordOutcome::Refused(read_fault(fault?)?.into()),
    })
}

/// Asks another node for the partition moves of which it is the target.
pub async fn fetch_inbound_moves(
    pool: &WatchedPool,
    member: &Member,
    deadline: Duration,
) -> Result<MovesView, WireError> {
    let request = peer_of(pool, member).await?.local_moves_request();
    ask!(pool, member, deadline, request, |answer| {
        serde_json::from_slice(answer.get_moves()?).map_err(|error| WireError::Protocol {
            message: format!("moves that cannot be read: {error}"),
        })
    })
}

/// Has every shard of a node carry out an operator's command.
pub async fn send_queue_command(
    pool: &WatchedPool,
    member: &Member,
    order: &QueueCommandRequest,
    deadline: Duration,
) -> Result<QueueCommandOutcome, WireError> {
    let mut request = peer_of(pool, member).await?.queue_order_request();
    let json = serde_json::to_vec(order).expect("a command is JSON");
    request.get().set_order(&json);
    ask!(pool, member, deadline, request, |answer| {
        serde_json::from_slice(answer.get_outcome()?).map_err(|error| WireError::Protocol {
            message: format!("an outcome that cannot be read: {error}"),
        })
    })
}

/// Another node's answer to a consume.
pub(crate) struct ForwardedLeases {
    pub(crate) records: Vec<DeliveredRecord>,
    /// If the connection ends before this is dropped, that node releases the leases.
    pub(crate) receipt: Option<receipt::Client>,
    pub(crate) offer: Option<Offer>,
}

/// Leases records from the partitions that another node owns.
pub(crate) async fn forward_consume(
    pool: &WatchedPool,
    member: &Member,
    topic: &str,
    request: &LeaseRequest,
    wait_ms: u32,
    deadline: Duration,
) -> Result<ForwardedLeases, WireError> {
    let mut call = node_of(pool, member).await?.consume_request();
    {
        let mut params = call.get();
        params.set_topic(topic);
        params.set_max_records(u32::try_from(request.max_records).unwrap_or(u32::MAX));
        params.set_max_bytes(u32::try_from(request.max_bytes).unwrap_or(u32::MAX));
        params.set_wait_ms(wait_ms);
        params.set_partition(request.partition.map_or(-1, |only| only.0.cast_signed()));
        params.set_visibility_ms(request.visibility_ms);
        params.set_holder(request.holder.0);
        params.set_runs(request.runs);
        params.set_ahead(u32::try_from(request.ahead).unwrap_or(u32::MAX));
        params.set_redrive(request.redrive);
        params.set_below(request.below.map_or(0, |below| below.0));
        params.set_turn_ceiling(request.turn_ceiling.map_or(-1, i64::from));
        params.set_local_only(true);
    }

    ask!(pool, member, deadline, call, wait_ms, |answer| {
        let records = answer.get_records()?.iter().map(read_delivery);
        let records = records.collect::<Result<_, WireError>>()?;
        // Releasing this capability confirms that the leased records have arrived.
        let receipt = answer.has_receipt().then(|| answer.get_receipt());
        let offer = Offer {
            level: answer.get_turn_level(),
            keys: answer.get_turn_keys(),
        };
        Ok(ForwardedLeases {
            records,
            receipt: receipt.transpose()?,
            offer: Some(offer).filter(|offer| offer.keys > 0),
        })
    })
}

/// Adds subjects to this node's watch at another, and returns those that may have records there.
pub(crate) async fn watch(
    pool: &WatchedPool,
    member: &Member,
    peer: &peer::Client,
    id: CallId,
    subjects: Vec<Subject>,
    wait_ms: u32,
    deadline: Duration,
) -> Result<Vec<Subject>, WireError> {
    let mut request = peer.watch_request();
    let mut params = request.get();
    params.set_watch(id.watch);
    params.set_sequence(id.sequence);
    params.set_wait_ms(wait_ms);
    write_subjects(params.init_add(list_len(subjects.len())), &subjects);

    ask!(pool, member, deadline, request, wait_ms, |answer| {
        Ok(answer.get_woken()?.iter().map(read_subject).collect())
    })
}

pub fn write_subjects(
    mut list: capnp::struct_list::Builder<'_, watch_subject::Owned>,
    subjects: &[Subject],
) {
    for (index, (topic, partition)) in (0u32..).zip(subjects) {
        let mut subject = list.reborrow().get(index);
        subject.set_topic(topic.0);
        subject.set_partition(partition.map_or(-1, |only| only.0.cast_signed()));
    }
}

pub fn read_subject(subject: watch_subject::Reader<'_>) -> Subject {
    let partition = u32::try_from(subject.get_partition()).ok();
    (TopicId(subject.get_topic()), partition.map(PartitionIndex))
}

fn read_delivery(
    delivery: narad_schema::client_capnp::delivery::Reader<'_>,
) -> Result<DeliveredRecord, WireError> {
    let lease = delivery.get_lease()?;
    Ok(DeliveredRecord {
        lease: LeaseRef {
            partition: PartitionIndex(lease.get_partition()),
            offset: Offset(lease.get_offset()),
            nonce: Nonce(lease.get_nonce()),
        },
        record: read_record(delivery.get_record()?)?.into(),
        deliveries: delivery.get_deliveries(),
        alone: delivery.get_alone(),
        first: Some(WallMs(delivery.get_first_ms())).filter(|at| at.0 > 0),
    })
}

fn write_leases(
    mut list: capnp::struct_list::Builder<'_, narad_schema::client_capnp::lease::Owned>,
    leases: &[LeaseRef],
) {
    for (index, lease) in (0u32..).zip(leases) {
        let mut builder = list.reborrow().get(index);
        builder.set_partition(lease.partition.0);
        builder.set_offset(lease.offset.0);
        builder.set_nonce(lease.nonce.0);
    }
}

type LeaseResults<'a> =
    capnp::struct_list::Reader<'a, narad_schema::client_capnp::lease_result::Owned>;

fn read_results(list: LeaseResults<'_>) -> Result<Vec<Result<(), WireFault>>, WireError> {
    use narad_schema::client_capnp::lease_result::Which;
    list.iter()
        .map(|result| match result.which()? {
            Which::Ok(()) => Ok(Ok(())),
            Which::Error(fault) => Ok(Err(read_fault(fault?)?)),
        })
        .collect()
}

/// Settles or extends leases of a node's own partitions, and returns one result for each.
pub(crate) async fn forward_settle(
    pool: &WatchedPool,
    member: &Member,
    topic: &str,
    verdict: &SettleAction,
    leases: &[LeaseRef],
    deadline: Duration,
) -> Result<Vec<Result<(), WireFault>>, WireError> {
    let node = node_of(pool, member).await?;
    let count = list_len(leases.len());
    let clamp_to_u32 = |ms: u64| u32::try_from(ms).unwrap_or(u32::MAX);
    let settle = verdict.how;
    let reason = verdict.reason.as_deref().unwrap_or_default();
    let detail = verdict.detail.as_deref().unwrap_or_default();

    // A macro, because the RPC requests that settle leases have the same fields in different types.
    macro_rules! send {
        ($method:ident $(, $set:ident($value:expr))*) => {{
            let mut request = node.$method();
            let mut params = request.get();
            $(params.$set($value);)*
            params.set_topic(topic);
            params.set_local_only(true);
            write_leases(params.init_leases(count), leases);
            ask!(pool, member, deadline, request, |answer| {
                read_results(answer.get_results()?)
            })
        }};
    }

    match settle {
        Settle::Ack | Settle::AckInTime => {
            send!(ack_request, set_in_time(settle == Settle::AckInTime))
        }
        Settle::Nack { delay_ms } => send!(
            nack_request,
            set_delay_ms(clamp_to_u32(delay_ms)),
            set_reason(reason),
            set_detail(detail)
        ),
        Settle::Undeliver | Settle::Abandon => send!(
            nack_request,
            set_unread(true),
            set_unconfirmed(settle == Settle::Abandon)
        ),
        Settle::Postpone { delay_ms } => {
            send!(postpone_request, set_delay_ms(clamp_to_u32(delay_ms)))
        }
        Settle::Reject => send!(reject_request, set_reason(reason), set_detail(detail)),
        Settle::Extend { visibility_ms } => {
            send!(
                extend_request,
                set_visibility_ms(clamp_to_u32(visibility_ms))
            )
        }
    }
}

/// Reads records for a replay from a partition that another node owns.
pub(crate) async fn forward_replay(
    pool: &WatchedPool,
    member: &Member,
    topic: &str,
    range: ReplayRange,
    wait_ms: u32,
    deadline: Duration,
) -> Result<ReplayBatch, WireError> {
    let mut request = node_of(pool, member).await?.replay_request();
    {
        let mut params = request.get();
        params.set_topic(topic);
        params.set_partition(range.partition.0);
        params.set_from(range.from.0);
        params.set_from_time_ms(range.from_time.0);
        params.set_to(range.to.0);
        params.set_waiting_only(range.waiting_only);
        params.set_max_records(u32::try_from(range.max_records).unwrap_or(u32::MAX));
        params.set_max_bytes(u32::try_from(range.max_bytes).unwrap_or(u32::MAX));
        params.set_local_only(true);
        params.set_wait_ms(wait_ms);
    }

    ask!(pool, member, deadline, request, wait_ms, |answer| {
        let records = answer
            .get_records()?
            .iter()
            .map(|entry| {
                let record = read_record(entry.get_record()?)?;
                Ok((Offset(entry.get_offset()), record.into()))
            })
            .collect::<Result<_, WireError>>()?;
        Ok(ReplayBatch {
            records,
            next: Offset(answer.get_next()),
            start: Offset(answer.get_start()),
            hwm: Offset(answer.get_hwm()),
            skipped: answer.get_skipped(),
            topic_id: answer.get_topic_id(),
        })
    })
}
