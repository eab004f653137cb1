//! Takes records with dedup ids straight to their owner on another node, so that their producer
//! learns of duplicates.
//!
//! Invariants: records that the owner does not take promptly go into the ingress WAL, with the same
//! time of acceptance. With `dedup_until_done`, records that the owner may have stored never do,
//! since their job could finish before the second copy arrives. Nothing is sent to a node while one
//! of its answers is overdue.

use super::append::{append_to_local_partition, split_by_size};
use super::call::PendingProduce;
use super::ingress;
use crate::limits::{PEER_APPEND_TIMEOUT_MS, PEER_CALL_TIMEOUT_MS};
use crate::placed::ProducedRecordOutcome;
use crate::{Shard, peers, sleep_ms};
use futures::future::{Either, select};
use narad_base::clock::mono_ms;
use narad_base::messages::AppendedOffsets;
use narad_base::{faults, task};
use narad_core::ids::PartitionKey;
use narad_core::meta::Member;
use narad_core::overload::WriteKind;
use narad_storage::{Batch, WalEntry};
use narad_wire::error::{ErrorCode, Subcode, WireError, WireFault};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Records for the ingress WAL, each with its index in its call.
type Entries = Vec<(usize, WalEntry)>;

/// Starts sending a produce call's records with dedup ids straight to their owners, and returns the
/// entries that are left for the WAL. One task takes a partition's records, with or without ids, so
/// that they keep their order.
pub(super) fn relay_dedup_records(
    shard: &Rc<Shard>,
    call: &Rc<PendingProduce>,
    entries: Entries,
) -> Entries {
    let mut groups = BTreeMap::<_, Entries>::new();
    let mut wal_entries = Vec::new();
    for (index, entry) in entries {
        groups
            .entry(entry.partition)
            .or_default()
            .push((index, entry));
    }

    for (partition, group) in groups {
        let key = PartitionKey {
            topic: call.topic.id,
            partition,
        };
        match group.iter().any(has_id) && shard.prompt_owner(key).is_some() {
            true => task::spawn_unboxed("a relay", relay(shard.clone(), call.clone(), key, group)),
            false => wal_entries.extend(group),
        }
    }

    wal_entries
}

fn has_id((_, entry): &(usize, WalEntry)) -> bool {
    entry.record.extras.as_ref().has_dedup_id()
}

/// Splits entries into batches in which all records have dedup ids, or none.
fn split_by_ids(entries: Entries) -> impl Iterator<Item = Entries> {
    let mut runs: Vec<Entries> = Vec::new();
    for entry in entries {
        match runs.last_mut() {
            Some(run) if has_id(&run[0]) == has_id(&entry) => run.push(entry),
            _ => runs.push(vec![entry]),
        }
    }
    runs.into_iter()
        .flat_map(|run| split_by_size(run, |(_, entry)| entry.record.bytes()))
}

/// Stores one partition's entries in order: those with dedup ids at the owner, the others through
/// the WAL. Once a part falls back to the WAL, all later ones follow it.
async fn relay(shard: Rc<Shard>, call: Rc<PendingProduce>, key: PartitionKey, entries: Entries) {
    let lateness = shard.ctx.lateness();

    // Earlier records in the WAL get a moment to arrive, so that these do not overtake them.
    shard
        .wait_for_wal_dispatch(key.topic, Some(key.partition), lateness.dispatch_ms())
        .await;

    let mut parts = split_by_ids(entries).peekable();
    let deadline = mono_ms().plus_ms(lateness.relay_ms());
    while let Some(part) = parts.next() {
        if !has_id(&part[0]) {
            // Records without dedup ids are never relayed: after a timeout, the owner could not
            // tell their second copy, sent from the WAL, from a new record.
            ingress::write_to_wal_or_forward(shard.clone(), call.clone(), part).await;

            // The next part may go to the owner only once these records have arrived there.
            let left_ms = parts.peek().map_or(0, |_| deadline.since(mono_ms()));
            let has_arrived = left_ms > 0
                && shard
                    .wait_for_wal_dispatch(key.topic, Some(key.partition), left_ms)
                    .await;
            if has_arrived {
                continue;
            }
            return ingress::write_to_wal_or_forward(shard, call, parts.flatten().collect()).await;
        }

        let batch = part
            .iter()
            .map(|(_, entry)| entry.record.as_ref())
            .collect();
        let is_until_done = call.topic.settings.dedup_until_done;
        let Some(answer) = shard.ask_owner(key, batch, is_until_done).await else {
            let rest = part.into_iter().chain(parts.flatten()).collect();
            return ingress::write_to_wal_or_forward(shard, call, rest).await;
        };

        for (nth, (index, _)) in part.iter().enumerate() {
            match &answer {
                Ok(appended) => call.set_record_outcome(
                    *index,
                    ProducedRecordOutcome::from_append(key.partition, appended, nth),
                ),
                Err(fault) => call.refuse_record(*index, fault.clone()),
            }
        }
    }
}

impl Shard {
    /// The partition's owner, if that is another node which is likely to answer at once.
    fn prompt_owner(&self, key: PartitionKey) -> Option<Arc<Member>> {
        let state = self.applied_metadata();
        let now = state.assignment(key)?;
        let is_prompt = now.owner != self.ctx.id
            && self.pool.suspects().can_route_to(&state, &now.owner)
            && now.target.as_ref().is_none_or(|to| to.handoff.is_none())
            && !self.produce.overdue.borrow().contains(&now.owner);
        state.members.get(&now.owner).filter(|_| is_prompt).cloned()
    }

    /// Relays a batch to the partition's owner. Returns `None` if the records should go to the
    /// ingress WAL instead.
    async fn ask_owner(
        self: &Rc<Self>,
        key: PartitionKey,
        batch: Batch,
        is_until_done: bool,
    ) -> Option<Result<AppendedOffsets, WireFault>> {
        let owner = self.prompt_owner(key)?;
        let call_timeout = Duration::from_millis(PEER_APPEND_TIMEOUT_MS);
        let mut wait_ms = self.ctx.lateness().relay_ms();

        if is_until_done {
            // Ping first: once the records are sent to an unresponsive owner, they cannot fall back
            // to the WAL.
            let pool = self.pool.clone();
            let member = owner.clone();
            let ping = async move { peers::ping(&pool, &member, call_timeout).await };
            self.answer_within(wait_ms, &owner, ping).await.ok()?;
            wait_ms = PEER_CALL_TIMEOUT_MS;
        }

        let pool = self.pool.clone();
        let member = owner.clone();
        let relay_call = async move {
            peers::relay_records_to_owner(&pool, &member, key, &batch, call_timeout).await
        };
        match self.answer_within(wait_ms, &owner, relay_call).await {
            Ok((slots, is_full)) => {
                self.note_owners_delay_limit(key, &owner, is_full);
                self.ctx.metrics.relayed_records.inc_by(slots.len() as u64);
                Some(Ok(AppendedOffsets::Each(slots)))
            }
            Err(WireError::Fault(fault)) if fault.subcode() == Some(Subcode::DedupIds) => {
                Some(Err(fault))
            }
            // The WAL's copy could arrive after the first is done and its id is free again, so the
            // caller has to decide.
            Err(error) if is_until_done && error.outcome_unknown() => {
                Some(Err(faults::forward_outcome_unknown(&owner.addr, &error)))
            }
            Err(_) => None,
        }
    }

    /// Waits up to `wait_ms` for a call. On timeout, its node is marked overdue until the call
    /// ends.
    async fn answer_within<T>(
        self: &Rc<Self>,
        wait_ms: u64,
        node: &Member,
        call: impl Future<Output = Result<T, WireError>> + 'static,
    ) -> Result<T, WireError> {
        let late = match select(Box::pin(call), pin!(sleep_ms(wait_ms))).await {
            Either::Left((answer, _)) => return answer,
            Either::Right(((), late)) => late,
        };
        let shard = self.clone();
        let node = node.id.clone();
        if self.produce.overdue.borrow_mut().insert(node.clone()) {
            task::spawn("an overdue relay", async move {
                let _ = late.await;
                shard.produce.overdue.borrow_mut().remove(&node);
            });
        }
        Err(WireError::timeout(Duration::from_millis(wait_ms)))
    }

    /// Appends what another node has relayed. The error is `unknownOutcome` if the records may be
    /// stored.
    pub async fn append_relayed(
        self: &Rc<Self>,
        key: PartitionKey,
        batch: Batch,
    ) -> Result<AppendedOffsets, WireFault> {
        if self.ctx.closing.load(Ordering::Relaxed) {
            return Err(faults::shutting_down());
        }
        self.ctx.refuse_if_disk_hangs()?;
        let _producing = self.track_produce();

        let is_moving = self
            .applied_metadata()
            .assignment(key)
            .is_some_and(|assignment| assignment.target.is_some());
        if is_moving && self.ctx.steered.steering_for_new_record(key).is_some() {
            return Err(faults::node_overloaded("the tail of a moving partition"));
        }

        // The sender's WAL can hold the records, whereas this node's own producers have to wait.
        if self.ctx.disk_gate.is_crowded() {
            return Err(faults::node_overloaded("the disk's queue"));
        }

        append_to_local_partition(self, key, batch, WriteKind::New)
            .await
            .map_err(|mut failure| {
                // The append was cut off without returning its records, so they may be on the disk.
                let is_cut_short = matches!(
                    failure.fault.code,
                    ErrorCode::Closed | ErrorCode::ShuttingDown
                );
                if is_cut_short && failure.records.is_none() {
                    failure.fault.code = ErrorCode::UnknownOutcome;
                }
                *failure.fault
            })
    }
}
