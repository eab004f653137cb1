//! What a move's target knows of a partition before it owns it: a replica of the source's lease
//! table, and the dedup ids and keys of the staged records.
//!
//! Invariants: a standby comes from one copy session of the source, so it describes the same
//! history as the staged bytes. Its ids and keys are used only together with its lease table, since
//! they leave out the records that this table holds for done.

use crate::Shard;
use crate::limits::LEASE_SYNC_UPDATES_MAX;
use crate::partition::prepared::Prepared;
use narad_base::clock::mono_ms;
use narad_base::summaries::RecordSummaries;
use narad_core::ids::{CopyId, MonoMs, NodeId, Offset, PartitionKey};
use narad_core::leases::{
    LeaseHandoverSource, LeaseSyncCursor, LeaseSyncRequest, LeaseTable, LeaseTableUpdate,
};
use narad_core::meta::Assignment;
use narad_storage::Log;
use narad_wire::runtime::slices::give_way;

/// The copy session that a standby follows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct StandbySession {
    pub(super) source: CopyId,
    pub(super) bulk_token: u64,
}

/// The standby of one incoming partition.
pub(super) struct Standby {
    session: StandbySession,
    stream: LeaseSyncCursor,
    table: LeaseTable,
    /// The table has had the source's whole table once.
    is_synced: bool,
    prepared: Prepared,
}

impl Standby {
    /// Applies one step of the response to the latest request, and returns whether that ends it.
    ///
    /// Only a whole update is confirmed to the source. If the handover begins between two steps,
    /// the source therefore sends these changes again, as after a lost response.
    fn apply_step(
        &mut self,
        request: LeaseSyncRequest,
        update: &LeaseTableUpdate,
        step: usize,
        received_at: MonoMs,
    ) -> bool {
        let mut confirmed = self.stream;
        if !confirmed.accept_response(request) {
            return false;
        }
        self.table
            .apply_sync_step(update, step, Offset(u64::MAX), received_at, 0);

        let is_last = step + 1 == update.step_count();
        if is_last {
            self.stream = confirmed;
            self.is_synced |= update.whole;
        }
        is_last
    }
}

impl Shard {
    /// Works on the standby of a session, if it is still there. During any wait, the partition may
    /// open here, or a new session begin.
    fn with_standby<T>(
        &self,
        session: StandbySession,
        work: impl FnOnce(&mut Standby) -> T,
    ) -> Option<T> {
        let mut standbys = self.moves.standbys.borrow_mut();
        let standby = standbys.get_mut(&session.source.key);
        standby
            .filter(|standby| standby.session == session)
            .map(work)
    }

    /// Syncs this node's replica of an incoming partition's lease table. After a failure, the final
    /// handover just has more to fetch.
    pub(super) async fn sync_standby_leases(&self, session: StandbySession) {
        let key = session.source.key;

        // A standby from another copy session is replaced by an empty one.
        if self.with_standby(session, |_| ()).is_none() {
            let standby = Standby {
                session,
                stream: LeaseSyncCursor::new(rand::random()),
                table: self.new_table(key, Offset(0)),
                is_synced: false,
                prepared: Prepared::new(self.ctx.clone(), session.source),
            };
            self.moves.standbys.borrow_mut().insert(key, standby);
        }

        let state = self.ctx.applied_metadata();
        if let Some(assignment) = state.assignment(key) {
            for _ in 0..LEASE_SYNC_UPDATES_MAX {
                if !self.update_standby(session, &assignment.owner).await {
                    break;
                }
            }
        }

        // The updates may have brought jobs whose keys are not indexed yet.
        self.use_summaries(session).await;
    }

    /// Fetches and applies one update, and returns whether the source has more.
    async fn update_standby(&self, session: StandbySession, owner: &NodeId) -> bool {
        let StandbySession { source, bulk_token } = session;
        let is_handover = false;
        let next_request = |standby: &mut Standby| standby.stream.next_request(is_handover);
        let Some(request) = self.with_standby(session, next_request) else {
            return false;
        };

        let update = match self
            .ask_for_update(owner, source, bulk_token, request)
            .await
        {
            Ok(update) => update,
            Err(fault) => {
                tracing::debug!(%source, %fault, "the lease table is not copied now");
                return false;
            }
        };

        let received_at = mono_ms();
        let mut is_applied = false;
        for step in 0..update.step_count() {
            if step > 0 {
                give_way().await;
            }

            let apply = |standby: &mut Standby| {
                // Otherwise an earlier step of the wall clock would later shift these jobs too.
                let clock = self.ctx.clock.time_for_lease_table();
                standby.table.set_clock(clock);
                standby.apply_step(request, &update, step, received_at)
            };
            is_applied = self.with_standby(session, apply) == Some(true);
        }
        is_applied && update.more
    }

    /// Prepares the dedup ids and the keys of records that the mover has staged.
    pub(super) async fn prepare_standby(
        &self,
        session: StandbySession,
        summaries: RecordSummaries,
    ) {
        self.with_standby(session, |standby| {
            standby.prepared.add(summaries, &standby.table)
        });
        self.use_summaries(session).await;
    }

    async fn use_summaries(&self, session: StandbySession) {
        let step = |standby: &mut Standby| {
            let clock = self.ctx.clock.time_for_lease_table();
            standby
                .prepared
                .step(&mut standby.table, standby.is_synced, clock)
        };

        loop {
            give_way().await;
            if self.with_standby(session, step) != Some(true) {
                return;
            }
        }
    }

    /// Drops the dedup ids and the keys that were prepared for a partition.
    pub(super) fn forget_summaries(&self, key: PartitionKey) {
        if let Some(standby) = self.moves.standbys.borrow_mut().get_mut(&key) {
            standby.prepared.forget(&mut standby.table);
        }
    }

    /// Drops the standbys of partitions that are no longer moving to this node. If memory is short,
    /// the others drop what they have prepared.
    pub(crate) fn drop_stale_standbys(&self) {
        let state = self.ctx.applied_metadata();
        let mut standbys = self.moves.standbys.borrow_mut();

        standbys.retain(|key, standby| {
            let source_epoch = standby.session.source.epoch;
            state.assignment(*key).is_some_and(|now| {
                if source_epoch < now.born {
                    return self.awaits_rescue(|rescued| rescued == *key);
                }

                let is_target = now.target.as_ref().is_some_and(|t| t.node == self.ctx.id);
                is_target || (self.node_owns_partition(now) && now.epoch == source_epoch.next())
            })
        });

        for standby in standbys.values_mut() {
            standby
                .prepared
                .forget_if_memory_is_short(&mut standby.table);
        }
    }

    /// The replica of the lease table of an owner that was forgotten during its move to this node.
    pub(super) fn forgotten_owners_leases(&self, key: PartitionKey) -> Option<LeaseTable> {
        let born = self.ctx.applied_metadata().assignment(key)?.born;
        let standbys = self.moves.standbys.borrow();
        let standby = standbys.get(&key)?;

        (standby.session.source.epoch < born).then(|| standby.table.clone())
    }

    /// Takes the standby for a log that is being opened: its lease table with the position in the
    /// source's updates, and what was prepared of the log's visible records.
    pub(crate) fn take_standby(
        &self,
        log: &Log,
        assignment: &Assignment,
    ) -> Option<((LeaseTable, LeaseSyncCursor), Prepared)> {
        let copy = log.copy();
        let has_moved =
            LeaseHandoverSource::from_assignment(assignment) != LeaseHandoverSource::Nothing;

        // An heir leaves the standby for the salvage of what was staged.
        if !has_moved && assignment.born == copy.epoch {
            return None;
        }

        // The standby is of use only if it is from the epoch just before this one.
        let mut standby = self.moves.standbys.borrow_mut().remove(&copy.key)?;
        if !has_moved || standby.session.source.epoch.next() != copy.epoch {
            return None;
        }

        standby.prepared.truncate_to(log.hwm());
        Some(((standby.table, standby.stream), standby.prepared))
    }
}
