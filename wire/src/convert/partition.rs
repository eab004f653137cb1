//! Partitions, segments, manifests and topic settings on the wire.

use crate::error::WireError;
use narad_core::defaults;
use narad_core::fanout::CHILD_TOPICS_MAX;
use narad_core::ids::{
    Epoch, Offset, Origin, PartitionIndex, PartitionKey, TopicId, WalId, WalSeq, WallMs,
};
use narad_core::leases::{Backlog, Block, OffsetRange, are_valid_acked_ranges};
use narad_core::manifest::{Manifest, SegmentId, SegmentState};
use narad_core::retention::Expiring;
use narad_schema::common_capnp::{self, backlog, expiring, partition};
use narad_schema::peer_capnp::{manifest, range, segment};

/// Converts a length to the `u32` that Cap'n Proto lists take.
///
/// # Panics
/// When it does not fit in 32 bits; every list that this program sends is bounded far below.
pub fn list_len(len: usize) -> u32 {
    u32::try_from(len).expect("bounded lists fit in 32 bits")
}

/// Copies a text out of a message.
///
/// # Errors
/// [`WireError::Protocol`] when it is not UTF-8.
pub fn text(reader: capnp::text::Reader<'_>) -> Result<String, WireError> {
    Ok(reader.to_str()?.to_owned())
}

/// Decodes the key that identifies a partition: its topic's id and its index.
pub fn read_partition_key(reader: partition::Reader<'_>) -> PartitionKey {
    PartitionKey {
        topic: TopicId(reader.get_topic()),
        partition: PartitionIndex(reader.get_index()),
    }
}

/// Encodes the key that identifies a partition: its topic's id and its index.
pub fn write_partition_key(mut builder: partition::Builder<'_>, key: PartitionKey) {
    builder.set_topic(key.topic.0);
    builder.set_index(key.partition.0);
}

const BLOCKS: [(Block, common_capnp::Block); 9] = [
    (Block::Key, common_capnp::Block::Key),
    (Block::Paused, common_capnp::Block::Paused),
    (Block::Handover, common_capnp::Block::Handover),
    (Block::MaxLeases, common_capnp::Block::MaxLeases),
    (Block::Retries, common_capnp::Block::Retries),
    (Block::Memory, common_capnp::Block::Memory),
    (Block::WaitingLimit, common_capnp::Block::WaitingLimit),
    (Block::Clock, common_capnp::Block::Clock),
    (Block::Rate, common_capnp::Block::Rate),
];

/// Decodes a partition's backlog counters: records in flight, delayed, blocked and so on.
pub fn read_backlog(reader: backlog::Reader<'_>) -> Backlog {
    let block = BLOCKS
        .iter()
        .find(|(_, sent)| reader.get_blocked_by() == Ok(*sent));
    Backlog {
        blocked_by: block.map(|(ours, _)| *ours),
        acked_ahead: reader.get_acked_ahead(),
        in_flight: reader.get_in_flight(),
        in_flight_for_ms: reader.get_in_flight_for_ms(),
        delayed: reader.get_delayed(),
        delayed_for_ms: reader.get_delayed_for_ms(),
        scheduled: reader.get_scheduled(),
        behind_key: reader.get_behind_key(),
        duplicates: reader.get_duplicates(),
        blocked: reader.get_blocked(),
        spent: reader.get_spent(),
        oldest_lease_ms: reader.get_oldest_lease_ms(),
        oldest_ready_ms: reader.get_oldest_ready_ms(),
        pinned_bytes: reader.get_pinned_bytes(),
    }
}

/// Encodes a partition's backlog counters.
pub fn write_backlog(mut builder: backlog::Builder<'_>, backlog: &Backlog) {
    builder.set_acked_ahead(backlog.acked_ahead);
    builder.set_in_flight(backlog.in_flight);
    builder.set_in_flight_for_ms(backlog.in_flight_for_ms);
    builder.set_delayed(backlog.delayed);
    builder.set_delayed_for_ms(backlog.delayed_for_ms);
    builder.set_scheduled(backlog.scheduled);
    builder.set_behind_key(backlog.behind_key);
    builder.set_duplicates(backlog.duplicates);
    builder.set_blocked(backlog.blocked);
    let block = BLOCKS
        .iter()
        .find(|(ours, _)| backlog.blocked_by == Some(*ours));
    builder.set_blocked_by(block.map_or(common_capnp::Block::Unknown, |(_, sent)| *sent));
    builder.set_spent(backlog.spent);
    builder.set_oldest_lease_ms(backlog.oldest_lease_ms);
    builder.set_oldest_ready_ms(backlog.oldest_ready_ms);
    builder.set_pinned_bytes(backlog.pinned_bytes);
}

/// Decodes the counts of records and bytes that a proposed retention would delete.
pub fn read_expiring(reader: expiring::Reader<'_>) -> Expiring {
    Expiring {
        records: reader.get_records(),
        unread: reader.get_unread(),
        not_due: reader.get_not_due(),
        bytes: reader.get_bytes(),
    }
}

/// Encodes the counts of records and bytes that a proposed retention would delete.
pub fn write_expiring(mut builder: expiring::Builder<'_>, expiring: Expiring) {
    builder.set_records(expiring.records);
    builder.set_unread(expiring.unread);
    builder.set_not_due(expiring.not_due);
    builder.set_bytes(expiring.bytes);
}

/// Decodes a list of offset ranges, keeping only the first `most`.
pub fn read_ranges(
    list: capnp::struct_list::Reader<'_, range::Owned>,
    most: usize,
) -> Vec<OffsetRange> {
    list.iter()
        .take(most)
        .map(|run| OffsetRange {
            from: Offset(run.get_from()),
            to: Offset(run.get_to()),
        })
        .collect()
}

/// Writes offset ranges into a list of the same length.
pub fn write_ranges(
    mut list: capnp::struct_list::Builder<'_, range::Owned>,
    ranges: &[OffsetRange],
) {
    for (index, run) in (0u32..).zip(ranges) {
        let mut range = list.reborrow().get(index);
        range.set_from(run.from.0);
        range.set_to(run.to.0);
    }
}

/// Decodes the metadata of one log segment.
pub fn read_segment(reader: segment::Reader<'_>) -> SegmentState {
    SegmentState {
        id: SegmentId {
            base: Offset(reader.get_base()),
            epoch: Epoch(reader.get_epoch()),
        },
        durable_len: reader.get_durable_len(),
        digest: reader.get_digest(),
        end: Offset(reader.get_end()),
        sealed: reader.get_sealed(),
    }
}

/// Encodes the metadata of one log segment.
pub fn write_segment(mut builder: segment::Builder<'_>, segment: &SegmentState) {
    builder.set_base(segment.id.base.0);
    builder.set_epoch(segment.id.epoch.0);
    builder.set_durable_len(segment.durable_len);
    builder.set_digest(segment.digest);
    builder.set_end(segment.end.0);
    builder.set_sealed(segment.sealed);
}

/// The description of a partition that a move's source sends to the target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyManifest {
    /// The partition's segments, offsets and ack state.
    pub manifest: Manifest,
    /// The partition's write rate, as its owner measures it, in bytes/s.
    pub write_bytes_per_s: u64,
    /// The token that authorizes this copy session's requests on the bulk channel.
    pub bulk_token: u64,
}

/// Decodes a manifest with the copy session's write rate and token.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are no valid manifest, or its segments are not in order.
pub fn read_copy_manifest(reader: manifest::Reader<'_>) -> Result<CopyManifest, WireError> {
    Ok(CopyManifest {
        manifest: read_manifest(reader)?,
        write_bytes_per_s: reader.get_write_bytes_per_s(),
        bulk_token: reader.get_bulk_token(),
    })
}

/// Encodes a manifest with the copy session's write rate and token.
pub fn write_copy_manifest(mut builder: manifest::Builder<'_>, copy: &CopyManifest) {
    write_manifest(builder.reborrow(), &copy.manifest);
    builder.set_write_bytes_per_s(copy.write_bytes_per_s);
    builder.set_bulk_token(copy.bulk_token);
}

/// Decodes a partition's manifest: its segments, offsets and ack state.
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are no valid manifest, its segments are not in order, or
/// their lengths cannot be added up.
pub fn read_manifest(reader: manifest::Reader<'_>) -> Result<Manifest, WireError> {
    let segments: Vec<SegmentState> = reader.get_segments()?.iter().map(read_segment).collect();
    let is_ordered = segments
        .windows(2)
        .all(|pair| pair[0].id < pair[1].id && pair[0].end <= pair[1].id.base);
    if !is_ordered || segments.iter().any(|segment| segment.end < segment.id.base) {
        return Err(WireError::Protocol {
            message: "a manifest whose segments are not in offset order".into(),
        });
    }

    let mut lengths = segments.iter().map(|segment| segment.durable_len);
    if lengths.try_fold(0, u64::checked_add).is_none() {
        return Err(WireError::Protocol {
            message: "a manifest of more bytes than a number holds".into(),
        });
    }

    let acked = read_ranges(reader.get_acked()?, defaults::ACKED_AHEAD_MAX);
    let stored = segments
        .iter()
        .map(|segment| segment.id)
        .zip(reader.get_stored_ms()?.iter().map(WallMs))
        .collect();
    if !are_valid_acked_ranges(&acked, Offset(reader.get_hwm())) {
        return Err(WireError::Protocol {
            message: "a manifest with impossible acked ranges".into(),
        });
    }

    let fence_end = reader.get_fence_end();
    Ok(Manifest {
        segments,
        acked,
        stored,
        cursors: reader
            .get_cursors()?
            .iter()
            .take(CHILD_TOPICS_MAX)
            .map(super::read_cursor)
            .collect::<Result<_, _>>()?,
        start: Offset(reader.get_start()),
        hwm: Offset(reader.get_hwm()),
        frontier: Offset(reader.get_frontier()),
        marks: reader
            .get_marks()?
            .iter()
            .map(|mark| Origin {
                wal: WalId(mark.get_wal()),
                seq: WalSeq(mark.get_seq()),
            })
            .collect(),
        fence: (fence_end != 0).then(|| (Offset(reader.get_fence_hwm()), Offset(fence_end))),
    })
}

/// Encodes a partition's manifest: its segments, offsets and ack state.
pub fn write_manifest(mut builder: manifest::Builder<'_>, manifest: &Manifest) {
    let mut segments = builder
        .reborrow()
        .init_segments(list_len(manifest.segments.len()));
    for (index, segment) in (0u32..).zip(&manifest.segments) {
        write_segment(segments.reborrow().get(index), segment);
    }

    let mut marks = builder
        .reborrow()
        .init_marks(list_len(manifest.marks.len()));
    for (index, origin) in (0u32..).zip(&manifest.marks) {
        let mut mark = marks.reborrow().get(index);
        mark.set_wal(origin.wal.0);
        mark.set_seq(origin.seq.0);
    }

    write_ranges(
        builder
            .reborrow()
            .init_acked(list_len(manifest.acked.len())),
        &manifest.acked,
    );

    let store_time = |segment: &SegmentState| {
        let position = manifest
            .stored
            .binary_search_by_key(&segment.id, |(id, _)| *id);
        Some(manifest.stored[position.ok()?].1)
    };
    // The times are matched to the segments by position, so they end at the first without one.
    let times: Vec<WallMs> = manifest.segments.iter().map_while(store_time).collect();
    let mut list = builder.reborrow().init_stored_ms(list_len(times.len()));
    for (index, time) in (0u32..).zip(times) {
        list.set(index, time.0);
    }

    crate::write_fields!(builder.reborrow(), manifest; cursors[cursor]);
    builder.set_start(manifest.start.0);
    builder.set_hwm(manifest.hwm.0);
    builder.set_frontier(manifest.frontier.0);
    let (fence_hwm, fence_end) = manifest.fence.map_or((0, 0), |(hwm, end)| (hwm.0, end.0));
    builder.set_fence_hwm(fence_hwm);
    builder.set_fence_end(fence_end);
}
