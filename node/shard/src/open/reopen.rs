//! Recovers a log that a failed write or sync has stopped.
//!
//! A disk that refuses writes can often still be read, and its jobs should get off it. So the
//! partition stays open on its stopped log, and goes on serving consumers, children and a move's
//! handover. Only when the log has been recovered from the disk does a new partition take its
//! place. That one inherits the state in memory, because the saved state is as old as the disk's
//! trouble.
//!
//! ```text
//!   stopped partition   serves, refuses appends ──────┐ closed
//!   recovery             fails    fails    succeeds   │ lease table, cursors
//!   new partition                                     └─▶ serves, saves them whole
//! ```
//!
//! Invariants: the stopped log writes nothing from before the recovery on; what is inherited is cut
//! to the recovered log before any append; nothing is awaited from the inheritance until the new
//! partition is in its slot.

use crate::Shard;
use crate::deliver::children::reconcile_child_cursors;
use crate::partition::Partition;
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_core::meta::Assignment;
use narad_wire::error::WireFault;
use std::rc::Rc;

impl Shard {
    /// Returns the partition that replaces a `stopped` one. After an error that one still serves.
    /// The caller holds the slot's mutex, and has waited for the end of a handover.
    pub(super) async fn reopen_partition(
        self: &Rc<Self>,
        stopped: &Rc<Partition>,
        assignment: &Assignment,
        is_on_disk: bool,
    ) -> Result<Rc<Partition>, WireFault> {
        let reason = stopped.log.failed().expect("a log has only one writer");

        // The recovery may repair the files to which these writes go.
        stopped.wait_for_appends().await;
        stopped.log.wait_for_writes().await;
        let log = self.open_log(stopped.copy, assignment, is_on_disk).await?;
        // A recovery may only have read. Without a write, the partition would look healthy between
        // two failed appends, and each of them would cause another recovery.
        if let Err(error) = super::allow_full_disk(log.persist_meta().await) {
            log.abandon().await;
            return Err(faults::log_open_failed(
                &stopped.label(),
                &error.to_string(),
            ));
        }

        // A dead letter on its way and a record that is being read end in the stopped partition.
        // Dead letters may take long, so consumers are held up last.
        let _dead_letter_guard = stopped.delivery.dead_letter_lock().lock().await;
        let _delivery_guard = stopped.delivery.lock().await;

        stopped.abort_copy_session();
        stopped.feeders.take();
        let hwm = log.hwm();
        let cursors = stopped.log.cursors().into_iter();
        log.set_cursors(cursors.map(|cursor| cursor.truncated_to(hwm)).collect());
        reconcile_child_cursors(&self.ctx.applied_metadata(), &log);

        stopped.extend_leases_after_stall(mono_ms());
        // Consumers must hear that this partition is empty before they hear of the new one.
        let leases = stopped.change_leases().table().take_for_recovered_log(hwm);
        log.discard_recovered_leases();

        let partition = self.new_partition(log, leases, assignment);
        partition.claims.inherit(&stopped.claims);
        partition.saving.inherit(&stopped.saving);
        drop(partition.begin_takeover(None));

        tracing::warn!(
            copy = %partition.copy, %reason,
            "a partition's log has failed, and is recovered from the disk"
        );
        Ok(partition)
    }
}
