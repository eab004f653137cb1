//! Caches this node's responses to SQS receives with a `ReceiveRequestAttemptId`, so that a retry
//! gets the same messages.
//!
//! Invariants: evicting an entry only makes its messages wait for their visibility timeout; the
//! oldest are evicted first.

use narad_base::clock::mono_ms;
use narad_base::messages::{DeliveredRecord, LeaseRef};
use narad_core::ids::{MonoMs, TopicId, WallMs};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// How long a receive attempt is cached: five minutes, as in SQS.
const KEPT_MS: u64 = 5 * 60_000;
/// Most cached receive attempts, which take at most 4 MiB.
const KEPT_MAX: usize = 4_096;

/// The cache is global, because a retry may arrive on another shard.
static KEPT: Mutex<Kept> = Mutex::new(Kept {
    by_key: BTreeMap::new(),
    by_age: VecDeque::new(),
});

struct Kept {
    by_key: BTreeMap<ReceiveAttemptKey, (MonoMs, CachedSqsReceive)>,
    by_age: VecDeque<(MonoMs, ReceiveAttemptKey)>,
}

/// The cache key: an attempt id is scoped to one queue and one user.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReceiveAttemptKey(TopicId, Option<String>, String);

impl ReceiveAttemptKey {
    pub(super) fn new(topic: TopicId, user: Option<&str>, id: &str) -> Self {
        Self(topic, user.map(Into::into), id.into())
    }
}

/// The fields that all receipt handles of one SQS response share: the topic, the time of the
/// receive, and the visibility timeout in seconds.
pub(super) type SharedReceiptHandleFields = (TopicId, WallMs, u32);

#[derive(Clone)]
pub(super) struct CachedSqsReceive {
    /// Each lease with its record's delivery count and first delivery time.
    pub(super) leases: Vec<(LeaseRef, u32, Option<WallMs>)>,
    pub(super) handle_fields: SharedReceiptHandleFields,
}

fn kept() -> MutexGuard<'static, Kept> {
    KEPT.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn find_cached_receive(key: &ReceiveAttemptKey) -> Option<CachedSqsReceive> {
    let kept = kept();
    let (at, attempt) = kept.by_key.get(key)?;
    (mono_ms().since(*at) < KEPT_MS).then(|| attempt.clone())
}

pub(super) fn cache_receive_response(
    key: ReceiveAttemptKey,
    leased: &[DeliveredRecord],
    handle_fields: SharedReceiptHandleFields,
) {
    let leases = leased
        .iter()
        .map(|record| (record.lease, record.deliveries, record.first))
        .collect();

    let now = mono_ms();
    let mut kept = kept();
    if kept.by_age.len() >= KEPT_MAX
        && let Some((queued_at, oldest_key)) = kept.by_age.pop_front()
        // A newer receive may have been cached under the same attempt id since.
        && kept.by_key.get(&oldest_key).is_some_and(|(cached_at, _)| *cached_at == queued_at)
    {
        kept.by_key.remove(&oldest_key);
    }

    kept.by_age.push_back((now, key.clone()));
    let receive = CachedSqsReceive {
        leases,
        handle_fields,
    };
    kept.by_key.insert(key, (now, receive));
}
