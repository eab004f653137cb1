//! Stores which [run](narad_core::senders) of a WAL has accepted which entries.
//!
//! Each frame has its run's sender and first sequence as its origin. The log underneath keeps the
//! end of each origin's last frame as a mark, so its marks are the runs. A start therefore writes
//! nothing, and no entry can be durable without its sender.

use super::entry::random_number;
use super::seq_of;
use crate::error::StorageError;
use crate::store::Store;
use narad_core::ids::{Origin, WalId};
use narad_core::senders::{WalRun, WalSenders};

/// Begins a run behind those of a log that was just recovered.
pub(super) async fn begin(store: &Store, identity: WalId) -> Result<WalSenders, StorageError> {
    let random = random_number().await? as u32;
    if cut_runs_to_log(store) {
        store.persist_list().await?;
    }

    let state = store.state.borrow();
    let earlier = state
        .durable_marks
        .iter()
        .map(|(sender, (first, end))| WalRun {
            sender: *sender,
            seqs: *first..seq_of(end.0),
        });
    let pending = seq_of(state.meta.frontier().0)..seq_of(state.meta.durable().0);

    Ok(WalSenders::begin_run(
        identity,
        earlier.collect(),
        pending,
        random,
    ))
}

/// Damage can leave runs that reach beyond the log, and that would claim its next entries. Returns
/// whether there were any.
fn cut_runs_to_log(store: &Store) -> bool {
    let mut state = store.state.borrow_mut();
    let log_end = state.meta.durable();

    let mut has_cut = false;
    state.durable_marks.retain(|_, (first, end)| {
        has_cut |= *end > log_end;
        *end = log_end.min(*end);
        *first < seq_of(log_end.0)
    });
    has_cut
}

/// The origin of a run's frames.
pub(super) const fn origin(run: &WalRun) -> Origin {
    Origin {
        wal: run.sender,
        seq: run.seqs.start,
    }
}
