//! Retries a read request at the new owner when its partition is in the middle of a move.
//!
//! Invariants: only a move makes a call wait here, and for a bounded time.

use narad_base::context::NodeContext;
use narad_base::lookup::topic_in_local_metadata;
use narad_base::messages::{ReplayBatch, ReplayRange};
use narad_core::ids::PartitionKey;
use narad_core::meta::{EpochEndCause, MetaState};
use narad_shard::consumers::owners;
use narad_shard::limits::{LEASE_HANDOVER_RETRY_MS, PARTITION_OPEN_WAIT_MS};
use narad_shard::{Shard, sleep_ms};
use narad_wire::error::{ErrorCode, WireFault};
use std::time::{Duration, Instant};

/// Whether a partition is moving away from a living owner, or has just moved to one.
pub(super) fn is_changing_owner(state: &MetaState, key: PartitionKey) -> bool {
    state.assignment(key).is_some_and(|now| {
        let mut ends = now.ended.iter().map(|ended| &ended.end);
        let has_moved = ends.any(|end| matches!(end, EpochEndCause::Completed { .. }));
        state.is_alive(&now.owner) && (now.target.is_some() || has_moved)
    })
}

/// Retries a request while a partition that the response `lacks` is changing its owner.
pub(super) async fn retry_during_moves<T>(
    ctx: &NodeContext,
    ask: impl AsyncFn() -> T,
    lacks: impl Fn(&T) -> Vec<PartitionKey>,
) -> T {
    let began = Instant::now();
    loop {
        let before = ctx.applied_metadata();
        let asked = Instant::now();
        let answer = ask().await;
        let now = ctx.applied_metadata();
        let is_silent = |key| {
            now.assignment(key)
                .is_some_and(|at| ctx.suspects.get().is_silent(&at.owner))
        };
        let is_changing = |key| {
            (is_changing_owner(&before, key) || is_changing_owner(&now, key)) && !is_silent(key)
        };

        // Do not retry after a timeout: that owner would time out again.
        if !lacks(&answer).into_iter().any(is_changing)
            || asked.elapsed() >= Duration::from_millis(ctx.lateness().statistics_ms())
            || began.elapsed() >= Duration::from_millis(PARTITION_OPEN_WAIT_MS)
        {
            return answer;
        }
        sleep_ms(LEASE_HANDOVER_RETRY_MS).await;
    }
}

/// Reads records at the partition's owner. With `local_only`, the caller must itself retry after a
/// move.
pub(super) async fn read_records_at_owner(
    shard: &Shard,
    name: &str,
    range: ReplayRange,
    local_only: bool,
) -> Result<ReplayBatch, WireFault> {
    let lacks = |read: &Result<ReplayBatch, WireFault>| {
        let code = read.as_ref().err().map(|fault| fault.code);
        if local_only || !matches!(code, Some(ErrorCode::NotOwner | ErrorCode::Unavailable)) {
            return Vec::new();
        }
        Vec::from_iter(
            topic_in_local_metadata(&shard.ctx.applied_metadata(), name).map(|topic| {
                PartitionKey {
                    topic: topic.id,
                    partition: range.partition,
                }
            }),
        )
    };
    let read = async || owners::replay_from_owner(shard, name, range, local_only).await;
    retry_during_moves(&shard.ctx, read, lacks).await
}
