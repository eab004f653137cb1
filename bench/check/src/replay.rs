//! Reading whole partitions back, to find every acknowledged record in a log by its content.
//!
//! Invariants: a partition is read to the high-watermark that it has when the
//! reading reaches it; records that the cluster cannot read are counted.

use crate::error::{RigError, call};
use crate::load::Load;
use crate::servers::Servers;
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::client::calls::ReplayRequest;
use narad_wire::limits::READ_MAX_BYTES;

/// Records of one call.
const RECORDS: u32 = 10_000;

/// What the logs hold.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replayed {
    /// Records read.
    pub records: u64,
    /// Records that could not be read.
    pub skipped: u64,
}

/// Reads all partitions of the load's topic into its ledger.
///
/// # Errors
/// [`RigError::Call`] when a partition cannot be read.
pub async fn all(load: &Load, servers: &Servers, partitions: u32) -> Result<Replayed, RigError> {
    topic(load, servers, &load.topic, partitions).await
}

/// The same for any topic that should hold the load's records.
pub(crate) async fn topic(
    load: &Load,
    servers: &Servers,
    name: &str,
    partitions: u32,
) -> Result<Replayed, RigError> {
    let mut sum = Replayed::default();
    for partition in 0..partitions {
        let mut at = Offset(0);
        loop {
            let ask = ReplayRequest::open_ended(
                PartitionIndex(partition),
                at,
                RECORDS,
                u32::try_from(READ_MAX_BYTES).expect("the limit fits"),
            );
            let batch = servers.next().replay_once(name, ask).await;
            let batch = call("reading a partition back", batch)?;

            let mut ledger = load.ledger.borrow_mut();
            for stored in &batch.records {
                if ledger.check_headers(&stored.record) {
                    ledger.logged(stored.record.key.as_deref(), &stored.record.value);
                }
            }
            sum.records += batch.records.len() as u64;
            sum.skipped += batch.skipped;

            let stands = batch.next <= at;
            at = batch.next;
            if stands || batch.is_done(Offset(u64::MAX)) {
                break;
            }
        }
    }
    Ok(sum)
}
