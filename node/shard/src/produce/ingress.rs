//! Appends records to this shard's ingress WAL, or forwards them while this node is leaving.
//!
//! Invariants: a record counts as undispatched from the decision to accept it until the WAL counts
//! it, so no summary misses it; a node that knows it is leaving accepts no more records into its
//! WAL; records that one node may have stored are never offered to a second node.

use super::append::{disk_bytes, split_by_size};
use super::call::PendingProduce;
use super::request::ProduceCallOptions;
use crate::Shard;
use crate::limits::{FORWARD_HOPS_MAX, PEER_APPEND_TIMEOUT_MS, PRODUCE_FORWARD_ATTEMPTS_MAX};
use crate::peers;
use crate::placed::ProducedRecordOutcome;
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_base::messages::ShardHeartbeatSummary;
use narad_core::ids::WalSeq;
use narad_core::meta::Member;
use narad_core::overload::WriteKind;
use narad_core::plural::count_with_noun;
use narad_storage::{AppendError, Record, WalEntry};
use narad_wire::error::{ErrorCode, Subcode, WireError, WireFault};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Counts records as in flight while they are appended to the WAL.
struct WalAppendGuard<'a> {
    all: &'a Cell<u64>,
    records: u64,
}

impl<'a> WalAppendGuard<'a> {
    fn begin(all: &'a Cell<u64>, records: usize) -> Self {
        let records = records as u64;
        all.set(all.get() + records);
        Self { all, records }
    }
}

impl Drop for WalAppendGuard<'_> {
    fn drop(&mut self) {
        self.all.set(self.all.get() - self.records);
    }
}

impl Shard {
    /// Whether this node has stopped accepting records. Callers must not await between this check
    /// and [`Shard::put_into_wal`].
    pub(crate) fn is_node_leaving(&self) -> bool {
        self.ctx.applied_metadata().is_leaving(&self.ctx.id)
    }

    /// Puts records into this shard's WAL, durably.
    pub(crate) async fn put_into_wal(
        &self,
        entries: Vec<WalEntry>,
        kind: WriteKind,
    ) -> Result<WalSeq, AppendError> {
        let _in_flight = WalAppendGuard::begin(&self.produce.wal_in_flight, entries.len());
        let content_bytes = entries.iter().map(|entry| entry.record.bytes()).sum();
        let bytes = disk_bytes(entries.len(), content_bytes);
        let write = self.ctx.disk_gate.begin_write(kind, bytes);

        let at = mono_ms();
        let first = write.end(self.wal().append(entries).await)?;
        self.dispatchers.record_wal_append(first, at);
        Ok(first)
    }

    /// This shard's totals under the currently applied metadata.
    pub fn summary(&self) -> ShardHeartbeatSummary {
        self.look_for_failures();
        self.dispatchers.update_metrics(&self.ctx, self.index);

        let state = self.ctx.applied_metadata();
        // Copies that are still on this disk, although their epoch or ownership has ended.
        let held_copies = self
            .logs
            .copies
            .borrow()
            .keys()
            .filter(|copy| {
                state.assignment(copy.key).is_none_or(|assignment| {
                    assignment.epoch != copy.epoch || !self.node_owns_partition(assignment)
                })
            })
            .count();

        // A drained node stays until it knows that nothing which it has staged is a last copy.
        let is_ending_move =
            self.is_node_leaving() && self.ctx.rescues.has_running_move.load(Ordering::SeqCst);
        let held_copies = held_copies + usize::from(is_ending_move || self.awaits_rescue(|_| true));

        ShardHeartbeatSummary {
            applied: state.applied,
            producing: Rc::strong_count(&self.produce.producing) > 1,
            health: self.health(),
            lags: self
                .all_open_partitions()
                .iter()
                .flat_map(|partition| partition.child_lags())
                .collect(),
            undispatched: self.dispatchers.undispatched_record_count()
                + self.produce.wal_in_flight.get(),
            waiting_for: self.dispatchers.records_waiting_for_dead_owners(),
            held_copies: u32::try_from(held_copies).unwrap_or(u32::MAX),
            partition_bytes: self
                .all_open_partitions()
                .iter()
                .inspect(|partition| partition.record_group_commit_metrics())
                .map(|partition| partition.size())
                .collect(),
        }
    }

    /// Forwards records to another node and returns one outcome for each.
    async fn forward_produce_to_peer(
        self: &Rc<Self>,
        call: &PendingProduce,
        records: &[Record],
    ) -> Vec<ProducedRecordOutcome> {
        let ProduceCallOptions { named, hops, .. } = call.options;
        let nodes = self.receivers();
        if hops >= FORWARD_HOPS_MAX {
            // Leaving nodes with stale views of each other would otherwise forward in a loop.
            return refused(
                &faults::node_draining(nodes.first().map(|node| &**node)),
                records.len(),
            );
        }

        let mut suggested_node = nodes.first().cloned();
        for member in &nodes {
            let timeout = Duration::from_millis(PEER_APPEND_TIMEOUT_MS);
            let response = {
                let request = peers::ForwardedProduce {
                    topic: call.topic.name.as_str(),
                    named,
                    records,
                    hops: hops + 1,
                    timeout_ms: call.time_left_ms(),
                };
                peers::forward_produce(&self.pool, member, request, timeout).await
            };

            match response {
                Ok(outcomes) if outcomes.len() == records.len() => return outcomes,
                Ok(outcomes) => {
                    let fault = faults::internal(
                        "forwarding",
                        format!(
                            "{} for {} from {}",
                            count_with_noun(outcomes.len(), "outcome", "outcomes"),
                            count_with_noun(records.len(), "record", "records"),
                            member.id
                        ),
                    );
                    return refused(&fault, records.len());
                }
                // Nothing was stored, so the next node can be tried without a duplicate.
                Err(error) if may_forward_again(&error) => {
                    tracing::debug!(node = %member.id, %error, "another node takes the records");
                    suggested_node = Some(member.clone());
                }
                Err(WireError::Fault(fault)) => return refused(&fault, records.len()),
                Err(error) => {
                    let fault = faults::forward_outcome_unknown(&member.addr, &error);
                    return refused(&fault, records.len());
                }
            }
        }

        let fault = faults::node_draining(suggested_node.as_deref());
        refused(&fault, records.len())
    }

    /// Other nodes that accept records, in rotating order, but those in trouble last.
    fn receivers(&self) -> Vec<Arc<Member>> {
        let state = self.ctx.applied_metadata();
        let mut nodes: Vec<Arc<Member>> = state
            .members
            .values()
            .filter(|member| member.id != self.ctx.id && state.can_receive_partitions(&member.id))
            .cloned()
            .collect();
        let first = self.next_rotating_index(nodes.len());
        nodes.rotate_left(first);

        let suspects = self.pool.suspects();
        nodes.sort_by_key(|member| suspects.of(&member.id));
        nodes.truncate(PRODUCE_FORWARD_ATTEMPTS_MAX);
        nodes
    }
}

/// Puts records into the ingress WAL, or forwards them to another node if this one is leaving. Each
/// has its index in the call.
pub(super) async fn write_to_wal_or_forward(
    shard: Rc<Shard>,
    call: Rc<PendingProduce>,
    mut entries: Vec<(usize, WalEntry)>,
) {
    refuse_for_owners_without_room(&shard, &call, &mut entries);

    for part in split_by_size(entries, |(_, entry)| entry.record.bytes()) {
        let (indexes, entries): (Vec<usize>, Vec<WalEntry>) = part.into_iter().unzip();
        let placed = accept_part(&shard, &call, entries).await;
        std::iter::zip(indexes, placed)
            .for_each(|(index, outcome)| call.set_record_outcome(index, outcome));
    }
}

/// Refuses and removes the entries whose owners have used up their room in the WAL.
fn refuse_for_owners_without_room(
    shard: &Shard,
    call: &PendingProduce,
    entries: &mut Vec<(usize, WalEntry)>,
) {
    let full_owners = shard.dispatchers.owners_without_room();
    if full_owners.is_empty() || shard.is_node_leaving() {
        return;
    }

    let state = shard.applied_metadata();
    for (owner, waiting_bytes) in full_owners {
        let fault = faults::wal_full_for_owner(&shard.ctx.id, &owner, waiting_bytes);
        let is_for_owner = |(_, entry): &mut (usize, WalEntry)| {
            state
                .assignment(entry.partition_key())
                .is_some_and(|at| at.owner == owner)
        };

        for (index, _) in entries.extract_if(.., is_for_owner) {
            call.refuse_record(index, fault.clone());
        }
    }
}

/// Stores entries in the ingress WAL. A node that is leaving forwards them to another instead.
async fn accept_part(
    shard: &Rc<Shard>,
    call: &PendingProduce,
    entries: Vec<WalEntry>,
) -> Vec<ProducedRecordOutcome> {
    let count = entries.len();
    if shard.is_node_leaving() {
        let records: Vec<Record> = entries.into_iter().map(|entry| entry.record).collect();
        return Box::pin(shard.forward_produce_to_peer(call, &records)).await;
    }

    if let Some(reason) = shard.wal().failed() {
        return refused(&faults::wal_recovering(&reason), count);
    }

    let partitions: Vec<_> = entries.iter().map(|entry| entry.partition).collect();
    let outcome = match shard.put_into_wal(entries, call.write_kind()).await {
        Ok(first_seq) => {
            shard.record_last_wal_entries(call.topic.id, first_seq, &partitions);
            ProducedRecordOutcome::Accepted
        }
        Err(error) => ProducedRecordOutcome::Refused(
            faults::wal_append_failed(&error, &shard.ctx.config.data_dir).into(),
        ),
    };
    vec![outcome; count]
}

fn refused(fault: &WireFault, records: usize) -> Vec<ProducedRecordOutcome> {
    vec![ProducedRecordOutcome::Refused(Box::new(fault.clone())); records]
}

/// Whether the other node stored none of the records, and there is time for another attempt.
pub(super) fn may_forward_again(error: &WireError) -> bool {
    match error {
        WireError::Connect { .. } => true,
        // An overloaded node refuses only when the caller's time is nearly up.
        WireError::Fault(fault) if fault.subcode() == Some(Subcode::DiskOverloaded) => false,
        WireError::Fault(fault) => matches!(
            fault.code,
            ErrorCode::ShuttingDown
                | ErrorCode::Unavailable
                | ErrorCode::Busy
                | ErrorCode::NotMember
        ),
        WireError::Timeout { .. } | WireError::Disconnected { .. } | WireError::Protocol { .. } => {
            false
        }
    }
}
