//! Hashes the dedup ids and the keys of records, for their owner and for the mover that brings
//! them.
//!
//! Invariants: a hash is valid only within this process, and is neither stored nor sent to a peer.

use narad_core::dedup::{DedupScope, IdSummaries, TimestampedIdHash};
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_core::leases::{Arrival, KeyHash, KeySummary, OffsetRange};
use narad_core::meta::Topic;
use narad_storage::{RecordRef, RecordVisitor};
use siphasher::sip128::{Hasher128, SipHasher13};
use std::sync::LazyLock;

/// A random hash key per process, so that no producer can make two ids or two keys collide.
static HASH_KEY: LazyLock<[u8; 16]> = LazyLock::new(rand::random);

/// The hash of a record's dedup id, if it has one.
pub fn id_of(record: RecordRef<'_>, scope: DedupScope) -> Option<TimestampedIdHash> {
    let (id, accepted) = id_and_time_of(record)?;
    Some(hash_id(scope, record.key, id, accepted))
}

fn id_and_time_of(record: RecordRef<'_>) -> Option<(&[u8], WallMs)> {
    let fields = record.extras.fields();
    Some((fields.dedup_id?, fields.accepted.unwrap_or(record.time)))
}

/// The hash of a dedup id that was accepted with this key.
pub fn hash_id(
    scope: DedupScope,
    key: Option<&[u8]>,
    id: &[u8],
    accepted: WallMs,
) -> TimestampedIdHash {
    let mut hasher = SipHasher13::new_with_key(&HASH_KEY);
    scope.hash_id(key, id, accepted, &mut hasher);
    let hash = hasher.finish128();

    TimestampedIdHash {
        fingerprint: [hash.h1, hash.h2],
        accepted,
    }
}

/// The hash by which a partition tells keys apart.
pub fn hash_key(key: &[u8]) -> KeyHash {
    let hash = SipHasher13::new_with_key(&HASH_KEY).hash(key);
    KeyHash([hash.h1, hash.h2])
}

/// What a lease table's key index needs to know of a record.
pub fn summarize_key(offset: Offset, record: RecordRef<'_>, stored: Option<WallMs>) -> KeySummary {
    let arrival = match record.extras.is_late() {
        true => Arrival::Late,
        false => Arrival::Stored(stored.unwrap_or(record.time)),
    };

    KeySummary {
        offset,
        key: record.key.map(hash_key),
        due: record.extras.at(),
        arrival,
    }
}

/// What a partition's next owner needs to know of some copied records.
#[derive(Debug)]
pub struct RecordSummaries {
    /// The records' dedup ids.
    pub ids: IdSummaries,
    /// The records' keys, if the topic is ordered or fair.
    pub keys: Vec<KeySummary>,
    needs_keys: bool,
    has_decoded: bool,
}

impl RecordSummaries {
    /// Creates empty summaries under the topic's present settings.
    pub fn new(topic: &Topic, partition: PartitionIndex, now: WallMs) -> Self {
        let rule = topic.dedup_rule(partition);
        Self {
            ids: IdSummaries::new(rule, now, topic.settings.dedup_window_ms),
            keys: Vec::new(),
            needs_keys: topic.delivery_policy().needs_keys(),
            has_decoded: false,
        }
    }

    /// Whether the topic needs no keys and the records have no ids, not even outdated ones.
    pub const fn is_plain(&self) -> bool {
        !self.has_decoded
    }

    /// The number of records that the shard has to work on.
    pub fn record_count(&self) -> usize {
        self.ids.ids.len().max(self.keys.len())
    }
}

impl RecordVisitor for RecordSummaries {
    fn wants_frame(&self, has_ids: bool) -> bool {
        has_ids || self.needs_keys
    }

    fn visit(&mut self, offset: Offset, record: RecordRef<'_>, stored: Option<WallMs>) {
        self.has_decoded = true;

        if let Some((id, accepted)) = id_and_time_of(record)
            && self.ids.wants(offset, accepted)
        {
            let hash = hash_id(self.ids.rule.scope, record.key, id, accepted);
            self.ids.ids.push((offset, hash));
        }

        if self.needs_keys {
            self.keys.push(summarize_key(offset, record, stored));
        }
    }

    fn pass(&mut self, offsets: OffsetRange) {
        match self.ids.covered.last_mut() {
            Some(last) if last.to == offsets.from => last.to = offsets.to,
            Some(_) | None => self.ids.covered.push(offsets),
        }
    }
}
