//! Moves a lease table with its partition: the I/O layer around
//! [`narad_core::leases::LeaseHandoverSource`].
//!
//! Invariants: the target's standby table is cut to the log before it is used; the source keeps its
//! table until its copy is reclaimed, which waits until the target has saved the handover.

use crate::limits::{
    LEASE_HANDOVER_RETRY_MS, LEASE_SYNC_UPDATES_MAX, PEER_CALL_TIMEOUT_MS, SETTLE_PARTITION_WAIT_MS,
};
use crate::partition::Partition;
use crate::partition::takeover::TakeoverStep;
use crate::{Shard, peers, sleep_ms};
use narad_base::clock::mono_ms;
use narad_core::defaults::{LEASE_HANDOVER_TIMEOUT_MS, LEASE_UPDATE_CHANGES_MAX};
use narad_core::ids::{CopyId, NodeId, Offset, PartitionKey};
use narad_core::leases::{
    LeaseHandoverSource, LeaseSyncCursor, LeaseSyncRequest, LeaseTable, LeaseTableUpdate,
    LeaseUpdateReceiver,
};
use narad_core::meta::Assignment;
use narad_storage::Log;
use narad_storage::format::update::encode_update;
use narad_wire::error::{ErrorCode, WireFault};
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Mutex;

/// The lease table of a partition that has moved away, with its dead-letter lock.
type Leaving = (Rc<RefCell<LeaseTable>>, Rc<Mutex<()>>);

/// The lease tables of a shard's partitions that have moved away.
#[derive(Default)]
pub(crate) struct HandoverLeaseTables {
    left: RefCell<HashMap<CopyId, Leaving>>,
}

impl HandoverLeaseTables {
    /// Drops the lease table of a partition that has moved away, once its local copy is deleted.
    pub(super) fn remove_table(&self, copy: CopyId) {
        self.left.borrow_mut().remove(&copy);
    }
}

/// The previous owner, from which a new owner fetches the lease table.
pub(crate) struct HandoverSource {
    node: NodeId,
    source: CopyId,
    stream: LeaseSyncCursor,
}

fn no_table(partition: &narad_base::names::PartitionLabel) -> WireFault {
    let message = format!("this node has no lease table of {partition} for that call");
    WireFault::new(ErrorCode::Refused, message).hint("go on without it")
}

impl Shard {
    pub(super) async fn ask_for_update(
        &self,
        node: &NodeId,
        source: CopyId,
        bulk_token: u64,
        call: LeaseSyncRequest,
    ) -> Result<LeaseTableUpdate, WireFault> {
        let state = self.ctx.applied_metadata();
        let member = state.members.get(node).filter(|_| state.is_alive(node));
        let member = member.ok_or_else(|| no_table(&self.ctx.label(source.key)))?;
        let deadline =
            Duration::from_millis(PEER_CALL_TIMEOUT_MS.min(LEASE_HANDOVER_TIMEOUT_MS / 2));
        let asked =
            peers::fetch_lease_changes(&self.pool, member, source, bulk_token, call, deadline);
        asked
            .await
            .map_err(narad_wire::error::WireError::into_fault)
    }

    pub(super) fn new_table(&self, key: PartitionKey, frontier: Offset) -> LeaseTable {
        let mut table = LeaseTable::new(frontier, Self::random_lease_nonce());
        if let Some(topic) = self.ctx.applied_metadata().topics.get(&key.topic) {
            table.set_policy(topic.delivery_policy());
        }
        table
    }

    /// Builds the lease table of a log that is being opened. If that table awaits a handover, the
    /// caller runs [`Shard::take_over_leases`].
    pub(crate) async fn load_lease_table(
        &self,
        log: &Log,
        assignment: &Assignment,
        standby: Option<(LeaseTable, LeaseSyncCursor)>,
    ) -> (LeaseTable, Option<HandoverSource>) {
        let copy = log.copy();
        let handover = LeaseHandoverSource::from_assignment(assignment);
        let (mut table, stream) = match standby {
            Some(standby) => standby,
            None => (
                self.new_table(copy.key, log.frontier()),
                LeaseSyncCursor::new(rand::random()),
            ),
        };

        table.truncate_to(log.hwm());
        table.set_clock(self.ctx.clock.time_for_lease_table());
        let is_journal_complete = log
            .restore_leases(&mut table, self.ctx.clock.mono_and_trusted_wall())
            .await;
        log.set_frontier(table.ack_frontier());

        match handover {
            LeaseHandoverSource::Ask { from, epoch, end } if !is_journal_complete => {
                table.suspend_until_handover(end.min(log.hwm()));
                let previous_owner = HandoverSource {
                    node: from,
                    source: CopyId { epoch, ..copy },
                    stream,
                };
                return (table, Some(previous_owner));
            }
            // The last changes of the previous owner cannot be fetched.
            LeaseHandoverSource::Promoted if !is_journal_complete => {
                self.ctx.metrics.handovers_unanswered.inc();
            }
            LeaseHandoverSource::Ask { .. }
            | LeaseHandoverSource::Promoted
            | LeaseHandoverSource::Nothing => {}
        }

        table.extend_leases_by_grace(mono_ms());
        (table, None)
    }

    /// Asks the previous owner for the last changes of its lease table.
    pub(crate) async fn take_over_leases(
        self: Rc<Self>,
        partition: Rc<Partition>,
        mut previous_owner: HandoverSource,
        _step: TakeoverStep,
    ) {
        let mut answered_at = mono_ms();
        let mut failures_in_a_row = 0;
        let mut update_count = 0;

        // A table that 0.21.0 has saved can have more gaps, but never more than it has records.
        let record_count = partition
            .log
            .hwm()
            .0
            .saturating_sub(partition.log.start().0) as usize;
        let updates_max = LEASE_SYNC_UPDATES_MAX + record_count / LEASE_UPDATE_CHANGES_MAX;

        let change = partition.change_leases();
        while partition.leases.borrow().awaits_handover() {
            // A handover follows the copy session, and is granted without that session's token.
            let is_handover = true;
            let bulk_token = 0;
            let request = previous_owner.stream.next_request(is_handover);
            let response = self
                .ask_for_update(
                    &previous_owner.node,
                    previous_owner.source,
                    bulk_token,
                    request,
                )
                .await;

            let now = mono_ms();
            match response {
                Ok(update)
                    if update_count < updates_max
                        && previous_owner.stream.accept_response(request) =>
                {
                    change.table().apply_handover_update(&update, now);
                    answered_at = now;
                    failures_in_a_row = 0;
                    update_count += 1;
                    self.ctx
                        .metrics
                        .handovers_answered
                        .inc_by((!update.more).into());
                }
                // Always retry once: the timeout may have been caused by a stall of this process.
                Err(fault)
                    if fault.code != ErrorCode::Refused
                        && (failures_in_a_row == 0
                            || now.since(answered_at) < LEASE_HANDOVER_TIMEOUT_MS) =>
                {
                    failures_in_a_row += 1;
                    sleep_ms(LEASE_HANDOVER_RETRY_MS).await;
                }
                response => {
                    let cause = response.err().map(|fault| fault.message);
                    tracing::warn!(
                        copy = %partition.copy, from = %previous_owner.node, cause,
                        "failed to get the old owner's leases; some jobs may run twice"
                    );
                    change.table().give_up_handover(now);
                    self.ctx.metrics.handovers_unanswered.inc();
                }
            }
        }

        partition.start_lease_table_indexing();
        partition.request_lease_table_save();
        drop(change);
        partition.signals.topic.changes.notify_waiters();
    }

    /// Keeps the lease table of a partition that is being closed, if its next owner may ask for it.
    pub(crate) fn keep_leases_for_handover(&self, partition: &Partition) {
        let state = self.ctx.applied_metadata();
        let now = state.assignment(partition.key());
        if now.is_some_and(|now| now.epoch > partition.copy.epoch) {
            let leaving = (
                partition.leases.for_copying().clone(),
                partition.delivery.dead_letter_lock().clone(),
            );
            self.moves
                .tables
                .left
                .borrow_mut()
                .insert(partition.copy, leaving);
        }
    }

    /// Handles the `leaseUpdate` RPC: returns a moving partition's next lease changes to the move's
    /// target.
    pub(crate) async fn lease_changes_for_target(
        &self,
        copy: CopyId,
        bulk_token: u64,
        call: LeaseSyncRequest,
    ) -> Result<Vec<u8>, WireFault> {
        let partition = self
            .existing_partition_slot(copy.key)
            .and_then(|slot| slot.partition_if_open());
        let partition = partition.filter(|partition| partition.copy == copy);

        // A handover needs a handoff that has begun or is complete. Before that, the caller must
        // show the token of the copy session.
        let may_ask = if call.handover {
            self.ctx
                .applied_metadata()
                .assignment(copy.key)
                .is_some_and(|assignment| {
                    assignment.epoch > copy.epoch
                        || assignment
                            .target
                            .as_ref()
                            .is_some_and(|target| target.handoff.is_some())
                })
        } else {
            partition
                .as_ref()
                .is_some_and(|partition| partition.source.session_token() == Some(bulk_token))
        };

        let table_and_lock = match partition {
            Some(partition) => Some((
                partition.leases.for_copying().clone(),
                partition.delivery.dead_letter_lock().clone(),
            )),
            // A closed partition leaves its table behind for its next owner.
            None => self.moves.tables.left.borrow().get(&copy).cloned(),
        };
        let (table, dead_letter_lock) = table_and_lock
            .filter(|_| may_ask)
            .ok_or_else(|| no_table(&self.ctx.label(copy.key)))?;

        // Wait for dead letters in flight, or the partition's next owner would send them again.
        let _dead_letter_guard = match call.handover {
            true => Some(dead_letter_lock.lock().await),
            false => None,
        };

        let mut table = table.borrow_mut();
        if !table.accept_sync_request(call) {
            return Err(narad_base::faults::log_still_opening(
                &self.ctx.label(copy.key),
            ));
        }
        Ok(encode_update(
            &table.next_sync_update(LeaseUpdateReceiver::Target, mono_ms()),
        ))
    }

    /// Handles the `serves` RPC, by which a previous owner checks that it may delete its copy.
    /// Waits briefly for the handed-over leases to be saved, since a refusal delays that deletion
    /// by a second.
    pub(crate) async fn is_serving_partition(&self, copy: CopyId) -> bool {
        let until = mono_ms().plus_ms(SETTLE_PARTITION_WAIT_MS);
        loop {
            // A log that has stopped may never be recovered, so the old copy has to stay.
            let open = self
                .existing_partition_slot(copy.key)
                .and_then(|slot| slot.partition_if_open())
                .filter(|open| open.log.failed().is_none());
            match open.filter(|open| open.copy == copy && open.may_consume()) {
                Some(open) if !open.saving.needs_source() => return true,
                Some(_) if mono_ms() < until => sleep_ms(LEASE_HANDOVER_RETRY_MS).await,
                _ => return false,
            }
        }
    }
}
