//! Single RPC calls to one node, without retries. The client is built on them, and programs with
//! their own retry policy can use them directly.
//!
//! Invariants: every call has a deadline and returns owned data; a node's typed error is
//! [`WireError::Fault`]. Dropping a call's future cancels its handler on the node at an unknown
//! point. What a dropped consume has leased goes back uncounted.

use super::model::{Delivery, Explanation, Lease, Produced, ReplayBatch, Replayed, Stored};
use crate::convert::{
    Record, RecordRef, check, list_len, read_fault, read_record, read_topic, trouble_of,
    write_records,
};
use crate::error::{WireError, WireFault};
use crate::rpc::{call_on, records_message_bytes, with_message_capacity};
use crate::runtime::Runtime;
use narad_core::ids::{Nonce, Offset, PartitionIndex, TopicId, WallMs};
use narad_core::plural::count_with_noun;
use narad_core::suspicion::Suspicion;
use narad_schema::client_capnp::{lease_result, node, produce_result};
use std::rc::Rc;
use std::time::Duration;

/// The parameters of a consume call.
#[derive(Clone, Copy, Debug)]
pub struct ConsumeRequest {
    /// Maximum number of records to lease.
    pub max_records: u32,
    /// Maximum total size of the records, in bytes.
    pub max_bytes: u32,
    /// How long the node waits for a record (long poll), in ms; at most
    /// [`WAIT_MAX_MS`](crate::limits::WAIT_MAX_MS).
    pub wait_ms: u32,
    /// How long the records stay invisible to others, in ms; 0: the topic's setting.
    pub visibility_ms: u32,
    /// Whether to consume only from partitions that the called node owns.
    pub local_only: bool,
}

/// An action on leases: ack, nack or extend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settle {
    /// Marks the records as processed.
    Ack,
    /// Returns the records for redelivery after a delay.
    Nack {
        /// The delay, in ms.
        delay_ms: u32,
    },
    /// Extends the leases.
    Extend {
        /// The new visibility timeout, in ms from now.
        visibility_ms: u32,
    },
}

fn read_produced(
    reader: produce_result::Reader<'_>,
) -> Result<Result<Stored, WireFault>, WireError> {
    use produce_result::Which as W;
    let (place, is_duplicate) = match reader.which()? {
        W::Committed(at) => {
            let partition = PartitionIndex(at.get_partition());
            let offset = Offset(at.get_offset());
            (
                Produced::Committed { partition, offset },
                at.get_duplicate(),
            )
        }
        W::Accepted(()) => (Produced::Accepted, false),
        W::Error(fault) => return Ok(Err(read_fault(fault?)?)),
    };
    Ok(Ok(Stored {
        place,
        is_duplicate,
    }))
}

/// Produces one batch at one node. Returns one result per record, in order.
///
/// # Errors
/// [`WireError`]; when its outcome is unknown, some or all records may be stored.
pub async fn produce<'a, R: Runtime>(
    runtime: &R,
    node: &node::Client,
    deadline: Duration,
    topic: &str,
    records: impl ExactSizeIterator<Item = RecordRef<'a>> + Clone,
    partition: Option<PartitionIndex>,
) -> Result<Vec<Result<Stored, WireFault>>, WireError> {
    produce_with_hops(runtime, node, deadline, topic, records, partition, 0).await
}

/// As [`produce`], for records that have already been forwarded by `hops` nodes.
pub(super) async fn produce_with_hops<'a, R: Runtime>(
    runtime: &R,
    node: &node::Client,
    deadline: Duration,
    topic: &str,
    records: impl ExactSizeIterator<Item = RecordRef<'a>> + Clone,
    partition: Option<PartitionIndex>,
    hops: u8,
) -> Result<Vec<Result<Stored, WireFault>>, WireError> {
    let count = records.len();
    let bytes = records.clone().map(|record| record.bytes()).sum();

    let capacity = records_message_bytes(count, bytes);
    let mut request = with_message_capacity(capacity, || node.produce_request());
    let mut params = request.get();
    params.set_topic(topic);
    params.set_hops(hops);
    // Zero would stand for the node's default.
    params.set_timeout_ms(
        u32::try_from(deadline.as_millis())
            .unwrap_or(u32::MAX)
            .max(1),
    );
    params.set_partition(partition.map_or(-1, |index| i32::try_from(index.0).unwrap_or(i32::MAX)));
    write_records(params.init_records(list_len(count)), records);

    call_on(runtime, deadline, request.send(), |response| {
        check(response.has_error(), response.get_error())?;
        let results = response.get_results()?;
        if results.len() as usize != count {
            return Err(WireError::Protocol {
                message: format!(
                    "{} for {}",
                    count_with_noun(results.len(), "result", "results"),
                    count_with_noun(count, "record", "records")
                ),
            });
        }

        // Preallocate, because `collect` into a `Result` has no size hint.
        let mut produced = Vec::with_capacity(count);
        for result in results {
            produced.push(read_produced(result)?);
        }
        Ok(produced)
    })
    .await
}

/// Leases records at one node. Each delivery records `addr` as its node. The request's long-poll
/// time is added to the deadline.
///
/// # Errors
/// [`WireError`]. If the response is lost, its records are redelivered when their leases expire, or
/// at once if the connection was lost too.
pub async fn consume<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    addr: &Rc<str>,
    deadline: Duration,
    topic: &str,
    ask: ConsumeRequest,
) -> Result<Vec<Delivery>, WireError> {
    let leased = consume_with_acks(runtime, node, addr, deadline, topic, ask, &[]).await?;
    Ok(leased.records)
}

/// As [`consume`], and acks finished jobs in the same call, as workers do. Returns one result per
/// ack, and the records. An ack must be [sent again](settle) if its result is `notOwner`.
///
/// # Errors
/// As [`consume`].
pub async fn ack_and_consume<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    addr: &Rc<str>,
    deadline: Duration,
    topic: &str,
    acks: &[Lease],
    ask: ConsumeRequest,
) -> Result<(Vec<Result<(), WireFault>>, Vec<Delivery>), WireError> {
    let leased = consume_with_acks(runtime, node, addr, deadline, topic, ask, acks).await?;
    Ok((leased.acked, leased.records))
}

/// The answer to a consume call.
pub(super) struct ConsumeResponse {
    pub(super) records: Vec<Delivery>,
    /// Whether the single record may be crashing its workers, and so must run while the consumer
    /// holds no other lease.
    pub(super) alone: bool,
    /// One result for each ack of the call.
    pub(super) acked: Vec<Result<(), WireFault>>,
    /// The ids of the owners that the node could not ask.
    pub(super) unreached: Vec<String>,
    /// Why the node cannot store records.
    pub(super) trouble: Option<Suspicion>,
}

/// As [`consume`]. The node first applies the `acks` for partitions that it owns.
pub(super) async fn consume_with_acks<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    addr: &Rc<str>,
    deadline: Duration,
    topic: &str,
    ask: ConsumeRequest,
    acks: &[Lease],
) -> Result<ConsumeResponse, WireError> {
    let purpose = Purpose::Work { ahead: 0, acks };
    consume_for(runtime, node, addr, deadline, topic, ask, purpose).await
}

/// What a consume call's records are for.
#[derive(Clone, Copy)]
pub(super) enum Purpose<'a> {
    /// Jobs, of which so many may come beyond `max_records`. The node first applies the `acks`.
    Work { ahead: u32, acks: &'a [Lease] },
    /// The caller only moves dead letters back.
    Redrive,
}

/// As [`consume_with_acks`].
pub(super) async fn consume_for<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    addr: &Rc<str>,
    deadline: Duration,
    topic: &str,
    options: ConsumeRequest,
    purpose: Purpose<'_>,
) -> Result<ConsumeResponse, WireError> {
    let mut request = node.consume_request();
    let mut params = request.get();
    let acks = match purpose {
        Purpose::Work { ahead, acks } => {
            params.set_ahead(ahead);
            acks
        }
        Purpose::Redrive => {
            params.set_redrive(true);
            &[]
        }
    };
    params.set_topic(topic);
    params.set_max_records(options.max_records);
    params.set_max_bytes(options.max_bytes);
    params.set_wait_ms(options.wait_ms);
    params.set_visibility_ms(options.visibility_ms);
    params.set_local_only(options.local_only);
    params.set_consumer(super::name::consumer_name());
    if !acks.is_empty() {
        write_leases(params.init_acks(list_len(acks.len())), acks);
    }

    let deadline = deadline + Duration::from_millis(options.wait_ms.into());
    call_on(runtime, deadline, request.send(), |response| {
        check(response.has_error(), response.get_error())?;
        let mut runs_alone = false;

        let records = response
            .get_records()?
            .iter()
            .map(|delivery| {
                runs_alone |= delivery.get_alone();
                let lease = delivery.get_lease()?;
                Ok(Delivery {
                    lease: Lease {
                        partition: PartitionIndex(lease.get_partition()),
                        offset: Offset(lease.get_offset()),
                        nonce: Nonce(lease.get_nonce()),
                    },
                    record: read_record(delivery.get_record()?)?,
                    deliveries: delivery.get_deliveries(),
                    topic: TopicId(delivery.get_topic_id()),
                    node: addr.clone(),
                })
            })
            .collect::<Result<_, WireError>>()?;

        let acked = match response.has_acked() {
            true => read_settled(response.get_acked()?, acks.len())?,
            false => Vec::new(),
        };
        Ok(ConsumeResponse {
            records,
            alone: runs_alone,
            acked,
            unreached: read_node_ids(response.get_unreached()?)?,
            trouble: response.get_condition().ok().and_then(trouble_of),
        })
    })
    .await
}

fn read_node_ids(ids: capnp::text_list::Reader<'_>) -> capnp::Result<Vec<String>> {
    ids.iter().map(|id| Ok(id?.to_string()?)).collect()
}

fn write_leases(
    mut list: capnp::struct_list::Builder<'_, narad_schema::client_capnp::lease::Owned>,
    leases: &[Lease],
) {
    for (index, lease) in (0u32..).zip(leases) {
        let mut out = list.reborrow().get(index);
        out.set_partition(lease.partition.0);
        out.set_offset(lease.offset.0);
        out.set_nonce(lease.nonce.0);
    }
}

fn read_settled(
    results: capnp::struct_list::Reader<'_, lease_result::Owned>,
    count: usize,
) -> Result<Vec<Result<(), WireFault>>, WireError> {
    if results.len() as usize != count {
        return Err(WireError::Protocol {
            message: format!(
                "{} for {}",
                count_with_noun(results.len(), "result", "results"),
                count_with_noun(count, "lease", "leases")
            ),
        });
    }
    results
        .iter()
        .map(|result| {
            Ok(match result.which()? {
                lease_result::Which::Ok(()) => Ok(()),
                lease_result::Which::Error(fault) => Err(read_fault(fault?)?),
            })
        })
        .collect()
}

/// Completes and sends a request that settles leases. These requests have the same fields in
/// different types.
macro_rules! send_leases {
    ($runtime:ident, $deadline:ident, $request:ident, $topic:ident, $leases:ident) => {{
        $request.get().set_topic($topic);
        write_leases($request.get().init_leases(list_len($leases.len())), $leases);
        call_on($runtime, $deadline, $request.send(), |r| {
            check(r.has_error(), r.get_error())?;
            read_settled(r.get_results()?, $leases.len())
        })
        .await
    }};
}

/// Acks, nacks or extends leases at one node. Returns one result per lease, in order.
///
/// # Errors
/// [`WireError`]; after an unknown outcome, the records are at worst redelivered.
pub async fn settle<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    deadline: Duration,
    topic: &str,
    leases: &[Lease],
    how: Settle,
) -> Result<Vec<Result<(), WireFault>>, WireError> {
    match how {
        Settle::Ack => {
            let mut request = node.ack_request();
            send_leases!(runtime, deadline, request, topic, leases)
        }
        Settle::Nack { delay_ms } => {
            let failure = Some((delay_ms, &Explanation::default()));
            nack(runtime, node, deadline, topic, leases, failure).await
        }
        Settle::Extend { visibility_ms } => {
            let mut request = node.extend_request();
            request.get().set_visibility_ms(visibility_ms);
            request.get().set_consumer(super::name::consumer_name());
            send_leases!(runtime, deadline, request, topic, leases)
        }
    }
}

/// Nacks records. `failure` is the retry delay in ms and the reason; with `None` the records are
/// returned unprocessed and at once, and their delivery is not counted.
pub(super) async fn nack<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    deadline: Duration,
    topic: &str,
    leases: &[Lease],
    failure: Option<(u32, &Explanation)>,
) -> Result<Vec<Result<(), WireFault>>, WireError> {
    let mut request = node.nack_request();
    let mut params = request.get();
    params.set_unread(failure.is_none());
    if let Some((delay_ms, why)) = failure {
        params.set_delay_ms(delay_ms);
        params.set_reason(&*why.reason);
        if let Some(detail) = &why.detail {
            params.set_detail(&**detail);
        }
    }
    send_leases!(runtime, deadline, request, topic, leases)
}

/// Returns leased records for redelivery after a delay, without counting this delivery.
pub(super) async fn postpone<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    deadline: Duration,
    topic: &str,
    leases: &[Lease],
    delay_ms: u32,
) -> Result<Vec<Result<(), WireFault>>, WireError> {
    let mut request = node.postpone_request();
    request.get().set_delay_ms(delay_ms);
    send_leases!(runtime, deadline, request, topic, leases)
}

/// Sends leased records to the dead-letter topic.
pub(super) async fn reject<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    deadline: Duration,
    topic: &str,
    leases: &[Lease],
    why: &Explanation,
) -> Result<Vec<Result<(), WireFault>>, WireError> {
    let mut request = node.reject_request();
    request.get().set_reason(&*why.reason);
    if let Some(detail) = &why.detail {
        request.get().set_detail(&**detail);
    }
    send_leases!(runtime, deadline, request, topic, leases)
}

/// The partition and offset range that a replay reads.
#[derive(Clone, Copy, Debug)]
pub struct ReplayRequest {
    /// The partition to read.
    pub partition: PartitionIndex,
    /// The first offset to read.
    pub from: Offset,
    /// Skips ahead from `from` to the first record with this timestamp or a later one; 0 skips
    /// nothing.
    pub from_time: WallMs,
    /// The offset before which the replay stops; `Offset(u64::MAX)` reads to the end.
    pub to: Offset,
    /// Maximum records per response.
    pub max_records: u32,
    /// Maximum bytes per response.
    pub max_bytes: u32,
}

impl ReplayRequest {
    /// A request for the records from an offset on, whatever their times.
    pub const fn open_ended(
        partition: PartitionIndex,
        from: Offset,
        max_records: u32,
        max_bytes: u32,
    ) -> Self {
        Self {
            partition,
            from,
            from_time: WallMs(0),
            to: Offset(u64::MAX),
            max_records,
            max_bytes,
        }
    }
}

/// Reads records without leases at one node.
pub async fn replay<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    deadline: Duration,
    topic: &str,
    ask: ReplayRequest,
) -> Result<ReplayBatch, WireError> {
    replay_by(runtime, node, deadline, topic, ask, ReplayWay::AT_ONCE).await
}

/// How a replay reads.
#[derive(Clone, Copy)]
pub(super) enum ReplayWay {
    /// At the end of the log, the node waits so long for a record.
    Waiting { wait_ms: u32 },
    /// Records that are acked or leased are left out.
    Peek,
}

impl ReplayWay {
    pub(super) const AT_ONCE: Self = Self::Waiting { wait_ms: 0 };
}

/// As [`replay`], in this way.
pub(super) async fn replay_by<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    deadline: Duration,
    topic: &str,
    query: ReplayRequest,
    way: ReplayWay,
) -> Result<ReplayBatch, WireError> {
    let mut request = node.replay_request();
    let mut params = request.get();
    match way {
        ReplayWay::Waiting { wait_ms } => params.set_wait_ms(wait_ms),
        ReplayWay::Peek => params.set_waiting_only(true),
    }
    params.set_topic(topic);
    params.set_partition(query.partition.0);
    params.set_from(query.from.0);
    params.set_to(query.to.0);
    params.set_from_time_ms(query.from_time.0);
    params.set_max_records(query.max_records);
    params.set_max_bytes(query.max_bytes);

    call_on(runtime, deadline, request.send(), |response| {
        check(response.has_error(), response.get_error())?;
        let records = response.get_records()?.iter().map(|replayed| {
            Ok::<_, WireError>(Replayed {
                offset: Offset(replayed.get_offset()),
                record: read_record(replayed.get_record()?)?,
            })
        });
        Ok(ReplayBatch {
            records: records.collect::<Result<_, _>>()?,
            next: Offset(response.get_next()),
            start: Offset(response.get_start()),
            hwm: Offset(response.get_hwm()),
            skipped: response.get_skipped(),
            topic_id: response.get_topic_id(),
        })
    })
    .await
}

/// Asks a node which nodes own a topic's partitions.
pub async fn locate<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    deadline: Duration,
    topic: &str,
) -> Result<crate::view::LocationView, WireError> {
    Ok(locate_with_avoided(runtime, node, deadline, topic).await?.0)
}

/// As [`locate`], with the ids of the nodes that the asked one routes around.
pub(super) async fn locate_with_avoided<R: Runtime>(
    runtime: &R,
    node: &node::Client,
    deadline: Duration,
    topic: &str,
) -> Result<(crate::view::LocationView, Vec<String>), WireError> {
    let mut request = node.locate_request();
    request.get().set_topic(topic);
    call_on(runtime, deadline, request.send(), |r| {
        check(r.has_error(), r.get_error())?;
        let nodes = r.get_nodes()?.iter().map(crate::convert::read_member);
        let location = crate::view::LocationView {
            topic: read_topic(r.get_topic()?)?,
            nodes: nodes.collect::<Result<_, _>>()?,
        };
        Ok((location, read_node_ids(r.get_avoided()?)?))
    })
    .await
}

/// Borrows a slice of records in the form that [`produce`] takes.
pub fn refs(records: &[Record]) -> impl ExactSizeIterator<Item = RecordRef<'_>> + Clone {
    records.iter().map(Record::as_ref)
}
