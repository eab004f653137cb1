//! Saves and restores a partition's lease table.
//!
//! Invariants: a save costs what has changed, and writes nothing for records that the frontier has
//! passed. A change that could not be saved is owed again.

use super::Log;
use crate::disk::Flush;
use crate::error::StorageError;
use crate::format::journal::Frame;
use crate::format::update::{decode_update, encode_update};
use crate::store::acked::AckedRanges;
use narad_core::ids::{MonoMs, Nonce, WallMs};
use narad_core::leases::{DeliveryPolicy, LeaseTable, LeaseTableUpdate, LeaseUpdateReceiver};
use narad_hooks::slices::give_way;
use std::cell::RefCell;

/// The outcome of one [`Log::save_leases`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Saved {
    /// See [`LeaseTableUpdate::whole`].
    pub whole: bool,
    /// Another save has something to write.
    pub more: bool,
}

impl Log {
    /// Applies the recovered state to a table, once. From then on the table tracks what
    /// [`Self::save_leases`] has to write. Returns whether the journal has ever described the whole
    /// table.
    pub async fn restore_leases(&self, table: &mut LeaseTable, now: (MonoMs, WallMs)) -> bool {
        let frames = self.0.state.borrow_mut().recovered.take();
        let is_new = frames.is_empty()
            && table.tracked_job_count() == 0
            && table.done_count_above_frontier() == 0;
        table.mark_done_below(self.frontier());
        for run in self.acked() {
            table.mark_done(run);
        }

        let journal = self.0.state.borrow().journal.unwrap_or_default();
        let mut frames_before_damage = journal.frames_before_damage;
        for frame in frames {
            // A damaged frame may have held a key's earlier ack. With only the later one, the older
            // record would run last.
            match &mut frames_before_damage[(frame.generation % 2) as usize] {
                0 if table.policy().ordered => continue,
                frames_left => *frames_left = frames_left.saturating_sub(1),
            }
            // The bytes were checked by the recovery.
            if let Ok(update) = decode_update(&frame.update) {
                let age_ms = now.1.0.saturating_sub(frame.time.0);
                for step in 0..update.step_count() {
                    table.apply_sync_step(&update, step, frame.hwm, now.0, age_ms);
                    give_way().await;
                }
            }
        }

        let state = self.0.state.borrow();
        table.track_changes_for(LeaseUpdateReceiver::Journal);
        let is_saved = |journal: crate::store::journal::Journal| {
            journal.whole_at.is_some() && !journal.is_due_for_compaction()
        };
        if !state.journal.map_or(is_new, is_saved) {
            table.start_full_sync(LeaseUpdateReceiver::Journal);
        }
        state.recovered.was_whole()
    }

    /// Frees the recovered state in place of [`Self::restore_leases`], if the table is still in
    /// memory.
    pub fn discard_recovered_leases(&self) {
        self.0.state.borrow_mut().recovered.take();
    }

    /// Adds the acks of the journal to the [acked ranges](Self::acked), for a salvage. The topic
    /// may be ordered.
    pub async fn restore_acked(&self) {
        self.restore_acked_with(LeaseTable::new(self.frontier(), Nonce(0)))
            .await;
    }

    /// As [`Self::restore_acked`], and adds the acks of another table of the same records.
    pub async fn restore_acked_with(&self, mut table: LeaseTable) {
        table.truncate_to(self.hwm());
        table.set_policy(DeliveryPolicy {
            ordered: true,
            ..DeliveryPolicy::default()
        });
        self.restore_leases(&mut table, Default::default()).await;
        self.set_frontier(table.ack_frontier());
        self.0.state.borrow_mut().acked = AckedRanges::of_table(&table);
    }

    /// Makes the table's next update and the meta file durable. A save that is cancelled loses its
    /// update.
    ///
    /// # Errors
    /// As [`Self::persist_meta`].
    pub async fn save_leases(
        &self,
        table: &RefCell<LeaseTable>,
        clock: impl Fn() -> (MonoMs, WallMs),
    ) -> Result<Saved, StorageError> {
        self.save_leases_with(table, clock, Flush::Own).await
    }

    /// As [`Self::save_leases`]. Logs that are saved at the same time ask for [`Flush::Shared`].
    ///
    /// # Errors
    /// As [`Self::persist_meta`].
    pub async fn save_leases_with(
        &self,
        table: &RefCell<LeaseTable>,
        clock: impl Fn() -> (MonoMs, WallMs),
        flush: Flush,
    ) -> Result<Saved, StorageError> {
        let store = &self.0;
        let Ok(_permit) = store.journal_lock.acquire_permit(1).await else {
            unreachable!("the journal lock is never closed");
        };
        store.ensure_open()?;

        let journal = || store.state.borrow().journal;
        // A full disk must not keep the frontier from being saved. The old file takes the update
        // then.
        if journal().is_some_and(|journal| journal.is_due_for_compaction())
            && store.begin_journal_file().await.is_ok()
        {
            table
                .borrow_mut()
                .start_full_sync(LeaseUpdateReceiver::Journal);
        }

        let (now, time) = clock();
        let update = table
            .borrow_mut()
            .next_sync_update(LeaseUpdateReceiver::Journal, now);
        self.set_frontier(update.frontier);

        let LeaseTableUpdate { whole, more, .. } = update;
        // The first whole update is saved even without changes, so that the journal counts as
        // whole.
        let is_first_whole = whole && journal().is_some_and(|journal| journal.whole_at.is_none());
        let mut append_result = Ok(());
        if is_first_whole || !update.changes.is_empty() {
            let frame = Frame {
                owner: store.owner,
                epoch: store.epoch,
                generation: 0,
                hwm: self.hwm(),
                time,
                update: encode_update(&update),
            };
            append_result = store.append_journal(frame, whole, flush).await;
        }

        if append_result.is_err() {
            table
                .borrow_mut()
                .mark_last_update_unsent(LeaseUpdateReceiver::Journal);
        }

        if self.meta_dirty() {
            store.persist_meta_with(flush).await?;
        }
        append_result.map(|()| Saved { whole, more })
    }
}
